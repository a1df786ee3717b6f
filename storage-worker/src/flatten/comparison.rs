//! Compares a chain with the chain that its target will be put on, cluster by cluster, by their hashes.

use std::ops::Range;
use std::sync::Arc;

use super::FlattenContext;
use super::FlattenError;
use super::chain::Chain;
use super::layer::Content;
use super::layer_bytes::LayerBytes;
use super::plan::ClusterKind;
use super::plan::Planner;
use super::plan::TARGET_CLUSTER_BYTES;
use super::plan::UnitPlan;
use super::source_check::SourceCheck;
use super::units::UnitRead;

/// The chain below a target. Both chains must be flattened whole.
#[derive(Debug)]
pub struct Baseline {
    pub chain: Chain,
    /// How many of the other chain's layers should hold the same data, or 0. A difference in a cluster that no layer
    /// above them holds is an error.
    pub anchor_layers: usize,
}

pub(super) struct Comparison<'p> {
    planner: Planner,
    pub layers: Arc<Vec<LayerBytes>>,
    /// The baseline is verified too, or new points would be put on a damaged one.
    pub check: SourceCheck<'p>,
    anchor_layers: usize,
    /// The next unit that holds anything, in the new chain and in the baseline.
    ahead: [Option<UnitPlan>; 2],
}

impl<'p> Comparison<'p> {
    pub fn new(baseline: Baseline, range: Range<u64>, context: FlattenContext<'p>) -> Self {
        let layers = baseline.chain.bytes();
        let check = SourceCheck::new(layers.clone(), range.end, context);
        let planner = Planner::new(baseline.chain, range.end).starting_at(range.start);
        Self { planner, layers, check, anchor_layers: baseline.anchor_layers, ahead: [None, None] }
    }

    /// The next unit in which either chain holds anything: the new chain's plan, and the baseline's.
    pub fn next(&mut self, new: &mut Planner) -> Result<Option<(UnitPlan, Option<UnitPlan>)>, FlattenError> {
        for (ahead, planner) in self.ahead.iter_mut().zip([new, &mut self.planner]) {
            if ahead.is_none() {
                *ahead = planner.next()?;
            }
        }
        let Some((start, length)) = self.ahead.iter().flatten().map(|plan| (plan.start, plan.length)).min() else {
            return Ok(None);
        };
        let take_unit = |ahead: &mut Option<UnitPlan>| {
            ahead.take_if(|plan| plan.start == start).unwrap_or_else(|| UnitPlan::empty(start, length))
        };
        let [new, old] = self.ahead.each_mut().map(take_unit);
        Ok(Some((new, Some(old))))
    }

    /// Leaves only the clusters in `new` that differ from `old`.
    pub async fn subtract(
        &mut self,
        chain: &mut Chain,
        new: &mut UnitRead,
        old: &UnitRead,
    ) -> Result<(), FlattenError> {
        let start = new.plan.start;
        let end = new.plan.start + new.plan.length as u64;
        let clusters = new.plan.clusters.iter_mut().zip((start..end).step_by(TARGET_CLUSTER_BYTES));
        for ((cluster, offset), (hash, old_hash)) in clusters.zip(new.blocks.iter().zip(&old.blocks)) {
            if hash == old_hash {
                *cluster = ClusterKind::Unallocated;
                continue;
            }
            *cluster = if hash.is_some() { ClusterKind::Data } else { ClusterKind::Zero };
            if self.anchor_layers > 0 {
                let length = (end - offset).min(TARGET_CLUSTER_BYTES as u64);
                let above_anchor = chain.look(self.anchor_layers, offset, length)?;
                if above_anchor == (Content::Unallocated, length) {
                    return Err(FlattenError::Diverged { offset });
                }
            }
        }
        self.check.add(old).await
    }
}
