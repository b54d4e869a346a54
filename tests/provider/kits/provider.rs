//! A provider whose actions do what could corrupt the protocol. With `OWN_STREAMS`, it calls `run` instead of `main`.

use std::io::{stdin, stdout};
use std::process::{Command, ExitCode};

use quartermaster_kit::provider::kit::{self, Provider};
use quartermaster_kit::provider::{Execute, Executed, Invocation, Members, ProviderError, Value};

struct Careless;

impl Provider for Careless {
    fn schema(&self) -> &'static str {
        std::fs::read_to_string("schema.json").unwrap().leak()
    }

    fn configure(&mut self, _: &Members) -> Result<(), ProviderError> {
        Ok(())
    }

    fn execute(&mut self, call: &Execute) -> Result<Executed, ProviderError> {
        let mut done = Executed::default();
        match call.action.as_str() {
            "noisy" => {
                print!("printed");
                Command::new("sh").args(["-c", "echo child; cat; ls -l /proc/$$/fd"]).status().unwrap();
            }
            "unsendable" => {
                let value = match call.attrs["kind"].as_str() {
                    Some("large") => "x".repeat(17 << 20).into(),
                    Some("nan" | "many") => vec![Value::Null; 300_000].into(),
                    _ => (0..200).fold(Value::Null, |inner, _| vec![inner].into()),
                };
                done.outputs.insert("value".to_owned(), value);
                done.undo = Some(Invocation { action: "noisy".to_owned(), attrs: Members::new() });
            }
            _ => eprintln!("got {}", Value::from(call.attrs.clone()).to_json()),
        }
        Ok(done)
    }
}

fn main() -> ExitCode {
    if std::env::var_os("OWN_STREAMS").is_some() {
        return kit::run(&mut Careless, std::env::args(), stdin().lock(), false, stdout().lock()).into();
    }
    kit::main(&mut Careless)
}
