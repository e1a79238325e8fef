//! Decides from the connection tests that a drone or proxy has run whether it can reach all voters.

use super::{ProbingProgram, ReachSurvey};
use holdfast_api::reach::{ProgramReach, ReachVerdict, UrlProbe};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Voter {
    pub id: u64,
    pub url: Option<String>,
}

impl Voter {
    fn advertises(&self, probe: &UrlProbe) -> bool {
        self.url.as_ref() == Some(&probe.url)
    }

    fn is_reached_by(&self, probe: &UrlProbe) -> bool {
        let is_unidentified = probe.problem.is_none() && probe.members.is_empty();
        probe.members.contains(&self.id) || (is_unidentified && self.advertises(probe))
    }

    fn why_missing(&self, probes: &[UrlProbe]) -> String {
        let Some(probe) = probes.iter().find(|probe| self.advertises(probe)) else {
            return format!("does not know controller {}", self.id);
        };
        let problem = probe.problem.as_deref().unwrap_or("another member responds there");
        format!("cannot reach controller {} at {} ({problem})", self.id, probe.url)
    }
}

/// Returns a working URL that may be a load balancer, which could lead to more voters than the tests reached.
/// If some voter's own URL works, a URL counts as a balancer only if several members answered at it.
fn balancer<'a>(voters: &[Voter], probes: &'a [UrlProbe]) -> Option<&'a str> {
    let mut working = probes.iter().filter(|probe| probe.problem.is_none());
    let is_one_members =
        |probe: &UrlProbe| voters.iter().filter(|voter| voter.advertises(probe)).count() == 1;
    let has_direct_path = working.clone().any(is_one_members);
    working.find(|probe| !has_direct_path || probe.members.len() > 1).map(|probe| probe.url.as_str())
}

/// Judges which voters `program` reaches. `probes` is its reply, or the reason why there is none.
pub(super) fn judge(
    program: ProbingProgram,
    survey: &ReachSurvey,
    probes: Result<Vec<UrlProbe>, &str>,
) -> ProgramReach {
    let is_missing =
        |voter: &&Voter| probes.as_ref().is_ok_and(|all| !all.iter().any(|it| voter.is_reached_by(it)));
    let missing: Vec<&Voter> = survey.voters.iter().filter(is_missing).collect();
    let (verdict, detail) = match &probes {
        Err(why) => (ReachVerdict::Unknown, Some((*why).to_owned())),
        Ok(_) if missing.is_empty() => (ReachVerdict::All, None),
        Ok(probes) => match balancer(&survey.voters, probes) {
            Some(url) => {
                (ReachVerdict::Indirect, Some(format!("it depends on {url} to find another controller")))
            }
            None => {
                let reasons: Vec<String> = missing.iter().map(|voter| voter.why_missing(probes)).collect();
                (ReachVerdict::Partial, Some(format!("it {}", reasons.join(", and "))))
            }
        },
    };
    ProgramReach {
        kind: program.kind,
        cluster: program.cluster,
        name: program.name,
        controller: survey.controller,
        verdict,
        missing: missing.iter().map(|voter| voter.id).collect(),
        detail,
        probes: probes.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReachVerdict::{All, Indirect, Partial};
    use holdfast_api::reach::ProgramKind;

    fn up(url: &str, members: &[u64]) -> UrlProbe {
        UrlProbe::new(url.into(), Ok(members.into()))
    }

    fn down(url: &str) -> UrlProbe {
        UrlProbe::new(url.into(), Err("refused".into()))
    }

    fn judged(probes: Vec<UrlProbe>) -> ProgramReach {
        let voters = (1..=3).map(|id| Voter { id, url: Some(format!("m{id}")) }).collect();
        let program =
            ProbingProgram { kind: ProgramKind::Proxy, cluster: "c".into(), name: "px".into(), out: None };
        judge(program, &ReachSurvey { controller: 1, voters }, Ok(probes))
    }

    #[test]
    fn only_a_load_balancer_excuses_a_missing_voter() {
        for (probes, verdict, missing) in [
            (vec![down("retired"), up("m1", &[1]), up("m2", &[2]), up("m3", &[])], All, &[][..]),
            (vec![up("balancer", &[3, 1, 2]), down("m1")], All, &[]),
            (vec![up("sticky", &[2]), down("m1"), down("m2"), down("m3")], Indirect, &[1, 3]),
            (vec![up("balancer", &[1, 2]), up("m1", &[1])], Indirect, &[3]),
            (vec![up("alias", &[1]), up("m1", &[1]), up("m2", &[2]), down("m3")], Partial, &[3]),
            (vec![up("m1", &[1]), up("m2", &[1]), up("m3", &[3])], Partial, &[2]),
            (vec![down("balancer")], Partial, &[1, 2, 3]),
        ] {
            let found = judged(probes);
            assert_eq!((found.verdict, &found.missing[..]), (verdict, missing), "{found:?}");
        }
    }

    #[test]
    fn the_detail_tells_an_unknown_voter_from_a_hidden_one() {
        let detail = judged(vec![up("m1", &[1]), down("m2")]).detail.unwrap();
        assert_eq!(detail, "it cannot reach controller 2 at m2 (refused), and does not know controller 3");
    }
}
