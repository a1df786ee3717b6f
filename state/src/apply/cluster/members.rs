//! Bootstrap, membership and the feature level.

use crate::command::AddMember;
use crate::command::Found;
use crate::state::State;
use crate::tables::cluster::members::AnnouncedMember;
use crate::tables::cluster::members::Member;
use crate::tables::cluster::members::REMOVED_MEMBERS_KEPT;
use crate::tables::cluster::members::RemovedMember;
use crate::tables::events::Kind;
use crate::tables::reply::Reply;
use sdm_proto::failpoint;
use sdm_proto::feature_level::FEATURE_LEVEL_MIN;
use sdm_proto::feature_level::LEVEL_11;
use sdm_proto::names::Name;
use sdm_proto::reason::Reason;
use sdm_proto::refusal::Class;
use sdm_proto::refusal::Refusal;

/// Id of the member that founded the cluster. All others are log indexes, and those are larger.
pub(crate) const FIRST_MEMBER: u64 = 1;

impl State {
    pub(in crate::apply) fn found(&mut self, found: &Found) -> Result<Reply, Refusal> {
        if let Some(cluster) = self.meta.cluster_id {
            if cluster == found.cluster_id {
                return Ok(Reply::Member(FIRST_MEMBER));
            }
            let message = format!("this cluster is already bootstrapped as {cluster}");
            return Err(Refusal::new(Class::Conflict, Reason::AlreadyFounded, message));
        }
        if found.member.feature_level_max < FEATURE_LEVEL_MIN {
            let message = format!("a cluster needs feature level {FEATURE_LEVEL_MIN} or later");
            return Err(Refusal::new(Class::Unsupported, Reason::FeatureLevel, message));
        }
        self.meta.cluster_id = Some(found.cluster_id);
        self.meta.pool_id = found.pool_id;
        self.meta.epoch = found.epoch;
        // Taken from the entry, not from this build, so that every member computes the same state.
        self.meta.feature_level = found.member.feature_level_max;
        self.meta.has_own_vm_ids = self.meta.feature_level >= LEVEL_11;
        self.meta.settings = found.settings.clone();
        self.put_member(member(FIRST_MEMBER, &found.member));
        Ok(Reply::Member(FIRST_MEMBER))
    }

    pub(in crate::apply) fn add_member(&mut self, add: &AddMember) -> Result<Reply, Refusal> {
        if let Some(known) = self.members.values().find(|known| known.incarnation == add.incarnation) {
            return Ok(Reply::Member(known.id));
        }
        if let Some(known) = self.members.values().find(|known| known.name == add.name) {
            let message = format!("member {} already exists (id {}, at {})", known.name, known.id, known.address);
            return Err(Refusal::new(Class::Conflict, Reason::MemberExists, message).hint(format!(
                "start that member with its own data directory; if the directory is lost, free the name \
                         with `sdm member remove {0}`, or join under another --name and run `sdm member replace \
                         {0} --with NAME`",
                known.name
            )));
        }
        let announced = self.meta.announced_members.iter().find(|announced| announced.name == add.name).cloned();
        let elsewhere = announced.as_ref().filter(|known| !known.address.is_empty() && known.address != add.address);
        if let Some(known) = elsewhere {
            let message =
                format!("{} was announced at {}, but is joining from {}", add.name, known.address, add.address);
            return Err(Refusal::new(Class::Conflict, Reason::AnnouncedElsewhere, message).hint(format!(
                "start it with --advertise {}, or withdraw the announcement with `sdm member remove {}`",
                known.address, known.name
            )));
        }
        if self.members.len() as u64 >= self.meta.settings.members_max {
            let message = format!("the member limit ({}) is reached", self.members.len());
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyMembers, message));
        }
        if add.feature_level_max < self.meta.feature_level {
            let own = self.meta.feature_level;
            let theirs = add.feature_level_max;
            let message = format!("{} supports feature level {theirs}, but the cluster is at {own}", add.name);
            return Err(
                Refusal::new(Class::Unsupported, Reason::FeatureLevel, message).hint("upgrade sdm on that host")
            );
        }
        let id = self.meta.applied_index;
        self.meta.announced_members.retain(|announced| announced.name != add.name);
        let learner = announced.is_some_and(|announced| announced.learner);
        self.put_member(Member { learner, ..member(id, add) });
        Ok(Reply::Member(id))
    }

    pub(in crate::apply) fn announce_member(&mut self, announced: &AnnouncedMember) -> Result<Reply, Refusal> {
        if let Some(known) = self.members.values().find(|known| known.name == announced.name) {
            let message = format!("member {} already exists (id {}, at {})", known.name, known.id, known.address);
            return Err(Refusal::new(Class::Conflict, Reason::MemberExists, message).hint("choose another name"));
        }
        if let Some(known) = self.meta.announced_members.iter().find(|known| known.name == announced.name) {
            if known == announced {
                return Ok(Reply::Done);
            }
            let how = |known: &AnnouncedMember| {
                let role = if known.learner { "a learner" } else { "a voter" };
                let place = if known.address.is_empty() { "anywhere" } else { known.address.as_str() };
                format!("as {role}, {place}")
            };
            let message = format!("{} is already announced {}, not {}", known.name, how(known), how(announced));
            let hint = format!("withdraw the announcement with `sdm member remove {}`", known.name);
            return Err(Refusal::new(Class::Conflict, Reason::AnnouncedOtherwise, message).hint(hint));
        }
        let members = self.members.len() + self.meta.announced_members.len();
        if members as u64 >= self.meta.settings.members_max {
            let message = format!("the member limit ({members}, including announced members) is reached");
            return Err(Refusal::new(Class::Exhausted, Reason::TooManyMembers, message)
                .hint("remove an unneeded member: `sdm member remove NAME`"));
        }
        self.meta.announced_members.push(announced.clone());
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn withdraw_member(&mut self, name: &Name) -> Result<Reply, Refusal> {
        self.meta.announced_members.retain(|announced| announced.name != *name);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn remove_member(&mut self, id: u64) -> Result<Reply, Refusal> {
        if let Some(member) = self.members.get(&id).cloned() {
            self.members.remove(&id);
            self.emit_event(Kind::MemberRemoved, format!("member/{}", member.name), None, format!("removed, id {id}"));
            let removed = &mut self.meta.removed_members;
            removed.push(RemovedMember { id, name: member.name, index: self.meta.applied_index });
            let excess = removed.len().saturating_sub(REMOVED_MEMBERS_KEPT);
            removed.drain(..excess);
        }
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn report_start(&mut self, id: u64, starts: u64, address: &str) -> Result<Reply, Refusal> {
        let Some(known) = self.members.get(&id) else {
            let message = format!("member {id} does not exist");
            return Err(Refusal::new(Class::NotFound, Reason::MemberNotFound, message));
        };
        // Ignore a late report from an earlier start.
        if starts >= known.starts {
            let member = Member { starts, address: address.to_owned(), ..known.clone() };
            self.put_member(member);
        }
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn report_member(
        &mut self,
        id: u64,
        version: &str,
        feature_level_max: u32,
    ) -> Result<Reply, Refusal> {
        let unknown = || Refusal::new(Class::NotFound, Reason::MemberNotFound, format!("member {id} does not exist"));
        let mut member = self.members.get(&id).ok_or_else(unknown)?.clone();
        member.version = version.to_owned();
        member.feature_level_max = feature_level_max;
        self.put_member(member);
        Ok(Reply::Done)
    }

    pub(in crate::apply) fn raise_feature_level(&mut self, level: u32) -> Result<Reply, Refusal> {
        if level <= self.meta.feature_level {
            return Ok(Reply::Done);
        }
        if self.members.values().any(|member| member.feature_level_max < level) {
            let message = format!("not every member supports feature level {level}");
            return Err(
                self.add_level_blockers(level, Refusal::new(Class::Precondition, Reason::FeatureLevel, message))
            );
        }
        self.raise_level_to(level);
        Ok(Reply::Done)
    }
}

pub(in crate::apply) fn member(id: u64, add: &AddMember) -> Member {
    Member {
        id,
        name: add.name.clone(),
        address: add.address.clone(),
        incarnation: add.incarnation.clone(),
        version: add.version.clone(),
        feature_level_max: add.feature_level_max,
        starts: 0,
        learner: false,
    }
}

impl State {
    /// Whether the member was removed. Ids are log indexes, so an applied id without a row counts as removed.
    #[must_use]
    pub fn was_removed(&self, id: u64) -> bool {
        self.meta.cluster_id.is_some() && id <= self.meta.applied_index && self.members.get(&id).is_none()
    }

    /// The refusal for a removed member; `None` for any other.
    #[must_use]
    pub fn refuse_removed(&self, id: u64) -> Option<Refusal> {
        if !self.was_removed(id) || failpoint::skips("plant.removed-stays") {
            return None;
        }
        let known = self.meta.removed_members.iter().find(|removed| removed.id == id);
        let who = known.map_or_else(|| format!("member {id}"), |known| format!("member {} (id {id})", known.name));
        Some(
            Refusal::new(Class::Precondition, Reason::RemovedMember, format!("{who} was removed from the cluster"))
                .hint("to add it again, start it with --join and an empty data directory; it gets a new id"),
        )
    }
}
