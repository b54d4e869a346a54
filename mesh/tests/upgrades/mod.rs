//! Opens the mesh that each release stored (`tests/upgrades/stored`), with today's programs and a real
//! broker. The folder `seen` of a sample has what the release itself printed and wrote.

mod broker;
mod machine;
mod sample;

#[path = "."]
mod slow {
    pub mod team;

    use super::sample;
}
