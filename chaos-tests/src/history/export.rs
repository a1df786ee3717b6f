//! Converts a history to the input format of another checker.

use super::edn::Edn;
use super::elle;
use super::event::Event;
use super::knossos;
use super::lines::Lines;
use super::operation::pair;
use super::porcupine;
use anyhow::Context;
use anyhow::Result;
use std::io::BufRead;
use std::io::Write;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Target {
    /// Knossos: EDN, one operation map per line, values as [key {:asked A, :told T}]
    Knossos,
    /// Elle's rw-register: EDN, grants as writes of their tokens, lock listings as reads
    Elle,
    /// Porcupine: JSON, one call or return per line
    Porcupine,
}

impl Target {
    pub fn convert(self, from: impl BufRead, to: &mut impl Write) -> Result<()> {
        let events: Vec<Event> = Lines::new(from).collect::<Result<_, _>>()?;
        match self {
            Target::Knossos => {
                for line in knossos::lines(&events, &pair(&events)?) {
                    writeln!(to, "{line}").context("writing the converted history")?;
                }
            }
            Target::Elle => {
                let (mut edn, transactions) = (Edn::default(), elle::transactions(&pair(&events)?));
                for (place, event) in events.iter().enumerate() {
                    let Some(transaction) = transactions.get(&place) else { continue };
                    writeln!(to, "{}", edn.line(event, "txn", transaction)).context("writing the converted history")?;
                }
            }
            Target::Porcupine => {
                for line in porcupine::lines(&pair(&events)?) {
                    writeln!(to, "{line}").context("writing the converted history")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elle_export_maps_grants_to_writes_and_lists_to_reads() {
        let history = [
            r#""type":"invoke","process":0,"f":"acquire","key":"a","value":{"session":3}"#,
            r#""type":"invoke","process":1,"f":"acquire","key":"b","value":{"session":2}"#,
            r#""type":"ok","process":0,"f":"acquire","key":"a","value":{"token":"1-4-0"}"#,
            r#""type":"invoke","process":0,"f":"locks","key":"","value":{}"#,
            r#""type":"ok","process":0,"f":"locks","key":"","value":{"held":{"a":{"token":"1-4-0"},"b":{"token":"1-5-0"}}}"#,
        ];
        let lines: Vec<String> =
            (0..).zip(history).map(|(at, rest)| format!("{{\"index\":{at},\"time\":0,{rest}}}\n")).collect();
        let mut to = Vec::new();
        Target::Elle.convert(lines.concat().as_bytes(), &mut to).expect("a sound history");
        assert_eq!(
            String::from_utf8(to).expect("text").lines().collect::<Vec<_>>(),
            [
                r#"{:index 0, :time 0, :type :invoke, :process 0, :f :txn, :value [[:w "a" "1-4-0"]]}"#,
                r#"{:index 2, :time 0, :type :ok, :process 0, :f :txn, :value [[:w "a" "1-4-0"]]}"#,
                r#"{:index 3, :time 0, :type :invoke, :process 0, :f :txn, :value [[:r "a" nil]]}"#,
                r#"{:index 4, :time 0, :type :ok, :process 0, :f :txn, :value [[:r "a" "1-4-0"]]}"#,
            ]
        );
    }

    #[test]
    fn every_format_exports_invocations_and_refuses_a_bad_history() {
        let history = concat!(
            r#"{"index":0,"time":0,"type":"invoke","process":0,"f":"acquire","key":"r","value":{}}"#,
            "\n",
            r#"{"index":1,"time":1,"type":"ok","process":0,"f":"acquire","key":"r","value":{"token":"1-4-0"}}"#,
            "\n"
        );
        for target in [Target::Knossos, Target::Elle, Target::Porcupine] {
            let mut to = Vec::new();
            target.convert(history.as_bytes(), &mut to).expect("a sound history");
            assert_eq!(String::from_utf8(to).expect("text").lines().count(), 2, "{target:?}");
            assert!(target.convert("{".as_bytes(), &mut Vec::new()).is_err());
        }
    }
}
