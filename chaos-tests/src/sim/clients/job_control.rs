//! Pauses, resumes and limits the job of a simulated client. No job is left paused.

use super::disk_op::Op;
use crate::sim::plan::pick;
use crate::sim::shared::Shared;
use crate::workload::Answer;
use crate::workload::Endpoints;
use crate::workload::try_submit;
use rand::RngExt;
use rand::rngs::StdRng;
use sdm_client::services::domains;
use sdm_client::services::jobs;
use sdm_client::services::workers;
use sdm_proto::wire::v1;
use std::time::Duration;

/// In bytes per second. 0 is no limit, and the others delay a simulated disk by seconds at most.
pub const RATES: [u64; 4] = [0, 0, 512 << 10, 8 << 20];

/// A mirror ends only if it copies faster than its guest writes, which is up to 1 MiB/s. Several jobs share a limit.
/// Jobs on a LUN also write zeros, and would spend the run waiting at a lower one.
pub const HIGH_RATES: [u64; 4] = [0, 0, 8 << 20, 16 << 20];

const PAUSE_MS_MAX: u64 = 4_000;

/// The limit with which a request starts. It follows from the random id, so that a repeated request is the same.
pub fn first_limit(id: &str, op: &Op) -> u64 {
    let copies = matches!(op, Op::Move { .. } | Op::Copy { .. } | Op::Convert { .. } | Op::DeleteSnapshot { .. });
    if copies { RATES[id.bytes().map(usize::from).sum::<usize>() % RATES.len()] } else { 0 }
}

/// Changes one limit, or pauses the transaction's job for a while.
pub async fn disturb(members: &mut Endpoints, shared: &Shared, random: &mut StdRng, txn: &str, rates: &[u64]) {
    let (history, limit_bytes_per_second) = (&shared.history, *pick(random, rates));
    let answer = match random.random_range(0..6) {
        0 => {
            let limit = |link, header| {
                let request = v1::LimitJobRequest { header, job: txn.to_owned(), limit_bytes_per_second };
                async move { jobs(link).limit_job(request).await }
            };
            try_submit(members, history, limit).await
        }
        1 => {
            let worker = pick(random, &shared.plan.worker_names()).clone();
            let limit = |link, header| {
                let request = v1::LimitWorkerRequest { header, worker: worker.clone(), limit_bytes_per_second };
                async move { workers(link).limit_worker(request).await }
            };
            try_submit(members, history, limit).await
        }
        2 => {
            let domain = pick(random, &shared.plan.domains()).0;
            let limit = |link, header| {
                let request = v1::LimitDomainRequest { header, domain: domain.to_owned(), limit_bytes_per_second };
                async move { domains(link).limit_domain(request).await }
            };
            try_submit(members, history, limit).await
        }
        _ => return pause(members, shared, txn, random.random_range(0..PAUSE_MS_MAX)).await,
    };
    if let Answer::Done(_) = answer {
        shared.coverage().count("limits-set");
    }
}

async fn pause(members: &mut Endpoints, shared: &Shared, txn: &str, ms: u64) {
    let id = sdm_client::new_request_id();
    shared.history.record().request_ids.insert(id.clone());
    let pause = |link| {
        let header = Some(v1::MutationHeader { request_id: id.clone(), ..Default::default() });
        let request = v1::PauseJobRequest { header, job: txn.to_owned() };
        async move { jobs(link).pause_job(request).await }
    };
    // The outcome must be known, or the pause could take effect after the resume.
    loop {
        match members.call(super::operator::TIMEOUT, &pause).await.0 {
            Answer::Done(_) => break shared.coverage().count("jobs-paused"),
            Answer::Refused(_) => break,
            Answer::Unknown(_) => {}
        }
    }
    tokio::time::sleep(Duration::from_millis(ms)).await;
    let resume = |link, header| {
        let request = v1::ResumeJobRequest { header, job: txn.to_owned() };
        async move { jobs(link).resume_job(request).await }
    };
    while let Answer::Unknown(_) = try_submit(members, &shared.history, &resume).await {}
}
