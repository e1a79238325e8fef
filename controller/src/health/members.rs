//! Judges the controllers' health by combining their views of the cluster.

use holdfast_api::health::{Finding, FindingKind as Kind, Health, TWO_VOTERS};
use holdfast_api::http::{ChecksumAgreement, ClusterInfo, MemberInfo};
use holdfast_raft_store::{OWN_ADDRESS_PROBLEM, why_not_serving};
use holdfast_tables::codec::FORMAT_LEVEL_MIN;
use std::collections::{BTreeMap, BTreeSet};

/// Lag, in log entries, at which a follower is reported.
const LAG_MAX: u64 = 10_000;

pub struct Members {
    pub own: ClusterInfo,
    /// The views of the other members that responded.
    pub others: Vec<ClusterInfo>,
    /// Whether a controller leads, so that keys can be acquired and renewed.
    pub is_serving: bool,
    /// Whether the leader has led long enough to have contacted the other members.
    pub is_settled: bool,
}

impl Members {
    pub fn judge(&self) -> Health {
        let mut problems = match self.old_level() {
            Some(problem) => vec![problem],
            None if self.is_serving => Vec::new(),
            None => self.without_leader(),
        };
        problems.extend(self.views().find_map(|view| disagreement(&view.checksum_agreement)));
        problems.extend(self.own.superseded_by.as_deref().map(|by| self.superseded(by)));
        problems.extend(self.other_clusters());
        for member in &self.own.members {
            if let Some(mut problem) = self.problem(member) {
                problem.member = Some(member.id);
                problems.push(problem);
            }
        }
        let note = (self.voters().count() == 2).then(|| Finding::of(Kind::TwoVoters, TWO_VOTERS));
        let disks = self.views().filter_map(disk_note);
        Health::new(problems, note.into_iter().chain(disks).chain(self.unraised_level()).collect())
    }

    /// Returns a note to raise the format level, once every member supports a higher one.
    fn unraised_level(&self) -> Option<Finding> {
        let supported = |id: u64| self.seen_by(id, id).or(member_of(&self.own, id))?.format_level_max;
        let level = self.own.members.iter().map(|member| supported(member.id)).min()??;
        let in_force = self.views().map(|view| view.format_level).max()?;
        let message =
            format!("all controllers support format level {level}, but the cluster is at {in_force}");
        let advice = format!(
            "once all drones are upgraded, finish with `holdfast cluster format-level {level}`, which cannot be undone"
        );
        (self.is_serving && level > in_force)
            .then(|| Finding::of(Kind::FormatLevelNotRaised, message).with_advice(advice))
    }

    fn views(&self) -> impl Iterator<Item = &ClusterInfo> {
        std::iter::once(&self.own).chain(&self.others)
    }

    fn voters(&self) -> impl Iterator<Item = u64> {
        self.own.members.iter().filter(|member| member.role != "learner").map(|member| member.id)
    }

    fn seen_by(&self, by: u64, id: u64) -> Option<&MemberInfo> {
        member_of(self.views().find(|view| view.answered_by == Some(by))?, id)
    }

    /// Returns a member's own report that its recorded peer address does not lead to it.
    fn address_problem(&self, id: u64) -> Option<&String> {
        self.seen_by(id, id)?.problem.as_ref().filter(|problem| problem.contains(OWN_ADDRESS_PROBLEM))
    }

    fn is_running(&self, id: u64) -> bool {
        self.views().any(|view| reaches(view, id))
    }

    fn superseded(&self, by: &str) -> Finding {
        let is_parent = self.own.restored_from.as_ref().is_some_and(|from| from.cluster_id == by);
        let mut others = self.views().flat_map(|view| &view.other_clusters);
        let why = if is_parent || others.any(|other| other.cluster_id == by && !other.is_successor) {
            format!("it is a restore, and the old cluster {by} goes on")
        } else {
            format!("cluster {by} was restored while it had no leader")
        };
        Finding::of(Kind::Superseded, format!("this cluster grants and renews no key, because {why}")).with_advice(
            "on each machine that is still in this cluster, run `holdfast leave --force`, and join it to the other one with a \
             token of `holdfast join-tokens create --controllers 1`. To keep this cluster instead, stop the other's \
             controllers and the holders of its keys, then run `holdfast cluster resume`",
        )
    }

    /// Returns a finding for each other running cluster that was restored from this one, or vice versa.
    fn other_clusters(&self) -> Vec<Finding> {
        // Ignore another cluster seen at a current member's URL: that machine has since joined this cluster.
        let has_joined = |url: &str| self.own.members.iter().any(|member| member.url.as_deref() == Some(url));
        let mut clusters: BTreeMap<(&str, bool), BTreeSet<&str>> = BTreeMap::new();
        for other in self.views().flat_map(|view| &view.other_clusters) {
            if !has_joined(&other.address) {
                let cluster = (other.cluster_id.as_str(), other.is_successor);
                clusters.entry(cluster).or_default().insert(&other.address);
            }
        }
        let finding = |((id, is_successor), addresses): ((&str, bool), BTreeSet<&str>)| {
            let at = Vec::from_iter(addresses).join(", ");
            let (message, advice) = if is_successor {
                (
                    format!("cluster {id} was restored in place of this one, and runs at {at}"),
                    if self.own.superseded_by.is_some() {
                        "leave that machine as it is, unless you keep this cluster"
                    } else {
                        "unless this cluster stops in a few seconds, shut the restored one down, and replace the member at that address"
                    },
                )
            } else {
                (
                    format!("controllers of the old cluster {id} run beside this restored one, at {at}"),
                    if self.own.superseded_by.is_some() {
                        "leave their machines as they are, unless you keep this cluster"
                    } else {
                        "unless this cluster stops in a few seconds, run `holdfast leave --force` on their machines. Join them \
                         again with tokens of `holdfast join-tokens create --controllers 1`"
                    },
                )
            };
            Finding::of(Kind::OtherCluster, message).with_advice(advice)
        };
        clusters.into_iter().map(finding).collect()
    }

    /// Returns a finding if the cluster has a leader, but a format level too old for this controller.
    fn old_level(&self) -> Option<Finding> {
        let level = self.views().map(|view| view.format_level).max()?;
        let is_old = self.own.leader.is_some() && self.own.cluster_id.is_some() && level < FORMAT_LEVEL_MIN;
        is_old.then(|| Finding::of(Kind::MemberProblem, why_not_serving(level)))
    }

    /// Returns findings that explain why there is no leader, with advice.
    fn without_leader(&self) -> Vec<Finding> {
        let running: Vec<u64> = self.voters().filter(|id| self.is_running(*id)).collect();
        let moved: Vec<u64> =
            running.iter().copied().filter(|id| self.address_problem(*id).is_some()).collect();
        let voters = self.voters().count();
        let responding = running.len();
        let needed = voters / 2 + 1;
        let changed = format!(
            "the peer address of {} has changed. Make the recorded addresses work again, then use `holdfast cluster move`: see \
             \"All addresses have changed\" in the manual",
            named(&moved)
        );
        let advice = match self.own.no_leader.as_ref().map(|why| why.cause.as_str()) {
            _ if !moved.is_empty() && responding - moved.len() < needed => changed.as_str(),
            _ if responding < needed => {
                "start the others or, if they are running, check the network between their peer addresses. If their disks are \
                 lost, restore a backup (`holdfast restore`, or by hand `holdfast snapshot restore`)"
            }
            Some("no_majority") => {
                "they are running, but cannot reach each other. Check the network between their peer addresses"
            }
            Some("slow_majority") => {
                "they respond to each other too slowly. Check their network and their load"
            }
            _ => {
                "an election may be in progress: check again in a few seconds, then read the controllers' logs"
            }
        };
        let summary = format!(
            "there is no leader, so no key can be acquired or renewed, and no member can be added, moved or removed. {responding} \
             of {voters} voters respond, {needed} are needed"
        );
        let reasons = self
            .views()
            .filter_map(|view| Some(Finding::of(Kind::NoLeader, &view.no_leader.as_ref()?.detail)));
        [Finding::of(Kind::NoLeader, summary).with_advice(advice)].into_iter().chain(reasons).collect()
    }

    /// Returns the problem of `member`, if any. [`Self::without_leader`] covers a leaderless cluster.
    fn problem(&self, member: &MemberInfo) -> Option<Finding> {
        let MemberInfo { id, ref peer_addr, .. } = *member;
        let moved = self.address_problem(id);
        if let Some(problem) =
            moved.or_else(|| self.views().find_map(|view| member_of(view, id)?.problem.as_ref()))
        {
            let mut found = Finding::of(Kind::MemberProblem, format!("member {id}: {problem}"));
            found.advice = (moved.is_some() && self.is_serving)
                .then(|| format!("use `holdfast cluster move {id} HOST:PORT`"));
            return Some(found);
        }
        if !self.is_serving || !self.is_settled {
            return None;
        }
        let leader = self.own.leader?;
        let led = self.seen_by(leader, id);
        // Find the controllers that cannot reach this member. Skip a controller with empty `round_trips`: it
        // does not measure them at all, or it would list at least itself.
        let cut_off = self.views().filter(|view| !view.round_trips.is_empty() && !reaches(view, id));
        let cut_off: Vec<u64> = cut_off.filter_map(|view| view.answered_by).collect();
        if led.is_some_and(|led| led.answers == Some(false)) && (cut_off.is_empty() || !self.is_running(id)) {
            let advice = format!(
                "start it, or replace it: with `holdfast machines remove NAME` and `holdfast join`, or if it was set up by hand, \
                 with `holdfast cluster remove {id}` and `holdfast cluster add HOST:PORT`"
            );
            return Some(
                Finding::of(Kind::MemberUnreachable, format!("member {id} does not respond to the leader"))
                    .with_advice(advice),
            );
        }
        if !cut_off.is_empty() {
            let message = format!("member {id} is unreachable at {peer_addr} from {}", named(&cut_off));
            return Some(
                Finding::of(Kind::MemberUnreachable, message)
                    .with_advice("check that address and the network"),
            );
        }
        let message =
            format!("member {id} is {} log entries behind", led?.lag.filter(|lag| *lag >= LAG_MAX)?);
        Some(
            Finding::of(Kind::MemberLags, message)
                .with_advice("if this number does not fall, check its disk"),
        )
    }
}

fn disk_note(view: &ClusterInfo) -> Option<Finding> {
    let message = format!("member {}: {}", view.answered_by?, view.disk_warning.as_ref()?);
    let mut note = Finding::of(Kind::MemberDisk, message);
    note.member = view.answered_by;
    Some(note)
}

fn member_of(view: &ClusterInfo, id: u64) -> Option<&MemberInfo> {
    view.members.iter().find(|member| member.id == id)
}

fn reaches(from: &ClusterInfo, id: u64) -> bool {
    from.round_trips.iter().any(|trip| trip.member == id)
}

fn named(ids: &[u64]) -> String {
    let list = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
    format!("member{} {list}", if ids.len() == 1 { "" } else { "s" })
}

/// Returns a finding with advice if the controllers' checksums differ.
fn disagreement(of: &ChecksumAgreement) -> Option<Finding> {
    let index = of.index;
    let values = of
        .values
        .iter()
        .map(|of| format!("member {} has {}", of.member, of.value))
        .collect::<Vec<_>>()
        .join(", ");
    let differ = |message: String| Finding::of(Kind::StatesDiffer, message);
    Some(match of.state.as_str() {
        "split" => differ(format!("the replicas DIFFER at index {index}, no key can be acquired ({values})"))
            .with_advice(format!("decide with `holdfast cluster accept-checksum {index} CHECKSUM`")),
        "undecided" => {
            differ(format!("the replicas DIFFER at index {index}, waiting for a majority: {values}"))
        }
        "minority" => differ(format!("WRONG STATE at index {index}: the controller that has it is stopping")),
        _ if of.differing.is_empty() => return None,
        _ => differ(format!("WRONG STATE on {}", named(&of.differing)))
            .with_advice("remove it, empty its data directory, and add it again"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::{PROBLEM_KINDS, verdict};
    use holdfast_api::http::{NoLeaderReason, OtherClusterInfo};
    use serde_json::json;

    /// Members 1, 2, … with these roles, as seen by the first few, which each reach the listed members.
    fn members(roles: &[&str], reached: &[&[u64]]) -> Members {
        let leader = roles.iter().position(|role| *role == "leader").map(|at| at + 1);
        let view = |(own, reached): (u64, &&[u64])| -> ClusterInfo {
            let member = |(id, role): (u64, &&str)| json!({"id": id, "peer_addr": "p:1", "role": role, "answers": reached.contains(&id)});
            let members: Vec<_> = (1..).zip(roles).map(member).collect();
            let trips: Vec<_> = reached.iter().map(|member| json!({"member": member, "ms": 70.0})).collect();
            let view = json!({"leader": leader, "term": 1, "cluster_time": 1, "members": members, "answered_by": own,
                "round_trips": trips, "checksum": {"index": 16, "value": "0"}});
            serde_json::from_value(view).unwrap()
        };
        let mut others: Vec<ClusterInfo> = (1..).zip(reached).map(view).collect();
        Members { own: others.remove(0), others, is_serving: leader.is_some(), is_settled: true }
    }

    /// The problems, one on each line.
    fn said(members: &Members) -> String {
        let problems = verdict([members.judge()]).problems;
        assert!(
            problems.iter().all(|problem| PROBLEM_KINDS.contains(&problem.known_kind().unwrap())),
            "{problems:?}"
        );
        problems.iter().map(Finding::to_string).collect::<Vec<_>>().join("\n")
    }

    const LED: [&str; 3] = ["leader", "follower", "follower"];

    #[test]
    fn a_cluster_is_healthy_if_there_is_nothing_to_do() {
        let health = members(&["leader", "follower", "learner"], &[&[1, 2, 3]]).judge();
        assert_eq!(health, Health::new(Vec::new(), vec![Finding::of(Kind::TwoVoters, TWO_VOTERS)]));
        assert_eq!(said(&Members { is_settled: false, ..members(&LED, &[&[1, 2]]) }), "");
    }

    #[test]
    fn one_members_disk_is_a_note() {
        let mut all = members(&LED, &[&[1, 2, 3], &[1, 2, 3]]);
        all.others[0].disk_warning = Some("the disk is full".into());
        let health = all.judge();
        assert!(health.healthy && health.notes[0].message == "member 2: the disk is full", "{health:?}");
    }

    #[test]
    fn a_level_is_noted_only_while_all_members_support_it_and_it_is_not_in_force() {
        let notes = |in_force, supported: [Option<u32>; 3]| {
            let mut all = members(&LED, &[&[1, 2, 3]]);
            all.own.format_level = in_force;
            all.own.members.iter_mut().zip(supported).for_each(|(it, max)| it.format_level_max = max);
            all.judge().notes
        };
        assert!(notes(6, [Some(7); 3])[0].to_string().contains("`holdfast cluster format-level 7`"));
        for (in_force, third) in [(7, Some(7)), (6, Some(6)), (6, None)] {
            assert_eq!(notes(in_force, [Some(7), Some(7), third]), []);
        }
    }

    #[test]
    fn an_old_level_is_not_taken_for_a_missing_leader() {
        let mut members = Members { is_serving: false, ..members(&LED, &[&[1, 2, 3]]) };
        members.own.cluster_id = Some("c".into());
        members.own.format_level = 5;
        assert_eq!(said(&members), why_not_serving(5));
    }

    #[test]
    fn a_broken_link_is_named_and_a_running_member_is_not_replaced() {
        assert_eq!(
            said(&members(&LED, &[&[1, 2], &[2, 3]])),
            "member 1 is unreachable at p:1 from member 2: check that address and the network\n\
             member 3 is unreachable at p:1 from member 1: check that address and the network"
        );
    }

    #[test]
    fn each_problem_names_the_next_step() {
        let silent = said(&members(&LED, &[&[1, 2], &[1, 2]]));
        assert!(silent.starts_with("member 3 does not respond to the leader: start it, or"), "{silent}");
        assert_eq!(members(&LED, &[&[1, 2], &[1, 2]]).judge().problems[0].member, Some(3));
        let mut all = members(&LED, &[&[1, 2, 3], &[1, 2, 3]]);
        all.own.members[1].lag = Some(LAG_MAX);
        assert!(said(&all).starts_with("member 2 is 10000 log entries behind"));
        all.others[0].members[2].problem = Some("lost disk".into());
        assert!(said(&all).starts_with("member 3: lost disk\n"));
        all.others[0].members[1].problem = Some("its new files are refused".into());
        assert!(said(&all).starts_with("member 2: its new files are refused\n"));
        all.others[0].members[1].problem = Some(OWN_ADDRESS_PROBLEM.into());
        assert!(
            said(&all)
                .starts_with(&format!("member 2: {OWN_ADDRESS_PROBLEM}: use `holdfast cluster move 2 "))
        );
        all.own.checksum_agreement.differing = vec![2];
        assert!(said(&all).starts_with("WRONG STATE on member 2: remove it"));
        all.own.checksum_agreement.state = "split".into();
        assert!(said(&all).contains("decide with `holdfast cluster accept-checksum 0 CHECKSUM`"));
    }

    #[test]
    fn a_cluster_beside_this_one_is_named_whichever_member_has_met_it() {
        let other = |address: &str, is_successor| OtherClusterInfo {
            cluster_id: "x".to_owned(),
            address: address.to_owned(),
            is_successor,
        };
        let mut all = members(&LED, &[&[1, 2, 3], &[1, 2, 3]]);
        all.others[0].other_clusters = vec![other("https://b", false), other("https://c", false)];
        assert!(said(&all).contains("old cluster x run beside this restored one, at https://b, https://c:"));
        assert!(said(&all).contains("run `holdfast leave --force` on their machines"));
        all.own.members[1].url = Some("https://b".to_owned());
        all.own.members[2].url = Some("https://c".to_owned());
        assert_eq!(said(&all), "", "both have joined");
        all.others[0].other_clusters.clear();
        all.own.other_clusters = vec![other("a:1", true)];
        assert!(said(&all).starts_with("cluster x was restored in place of this one, and runs at a:1"));
        all.own.superseded_by = Some("x".to_owned());
        assert!(said(&all).lines().next().unwrap().ends_with("`holdfast cluster resume`"));
        assert!(said(&all).contains("because cluster x was restored while it had no leader"));
        all.own.other_clusters = vec![other("https://d", false)];
        assert!(said(&all).contains("because it is a restore, and the old cluster x goes on"));
    }

    #[test]
    fn a_superseded_cluster_advises_no_repair_of_the_machine_that_was_restored() {
        let mut all = members(&LED, &[&[1, 2], &[1, 2]]);
        assert!(said(&all).contains("holdfast machines remove"));
        all.own.superseded_by = Some("x".to_owned());
        let said = said(&all);
        assert!(said.lines().count() == 1 && said.contains("`holdfast leave --force`"), "{said}");
    }

    #[test]
    fn each_cause_of_a_missing_leader_has_its_own_advice() {
        for (cause, advice) in [
            ("no_majority", "cannot reach each other"),
            ("slow_majority", "too slowly"),
            ("electing", "an election"),
        ] {
            let mut members = members(&["unknown"; 3], &[&[1], &[2]]);
            members.own.no_leader =
                Some(NoLeaderReason { cause: cause.to_owned(), detail: "the detail".to_owned() });
            let said = said(&members);
            assert!(said.contains("2 of 3 voters respond") && said.contains(advice), "{said}");
            assert!(said.ends_with("\nthe detail") && !said.contains("cluster remove"), "{said}");
        }
        let few = said(&members(&["unknown", "unknown", "unknown", "learner"], &[&[1, 4]]));
        assert!(few.contains("1 of 3 voters respond, 2 are needed: start the others"), "{few}");
    }
}
