//! Tests the search for free ports. It is a program of its own, because a child process that another test starts would
//! keep the ports open until it executes.

use sdm_demo_support::free_addresses;
use std::collections::BTreeSet;
use std::net::TcpListener;

#[test]
fn addresses_differ_and_can_be_bound() {
    let addresses = free_addresses(5).unwrap();
    assert_eq!(addresses.iter().collect::<BTreeSet<_>>().len(), 5);
    TcpListener::bind(&addresses[0]).unwrap();
}
