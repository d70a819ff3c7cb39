//! Membership as seen in handshakes: which hosts are fenced, where hosts were last seen, and what
//! peers report about this node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use helenus_gossip::{ClusterId, HostId};
use helenus_platform::checksum::crc32;
use helenus_platform::signal::Signal;
use parking_lot::Mutex;

use super::error::{RejectReason, Rejection};
use super::handshake::{Hello, NodeIdentity};

/// Bounds the table of last known addresses, which unauthenticated peers can add to.
const ADDRESSES_MAX: usize = 16_384;

/// Evidence that another cluster of the same name has a member at this node's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AddressClaim {
    /// The other cluster.
    pub cluster_id: ClusterId,
    /// The node that tried to reach the member.
    pub peer: SocketAddr,
}

/// The fencing state of a node's connections; see the module documentation.
#[derive(Debug, Default)]
pub struct Admission {
    cluster_name_crc: AtomicU32,
    /// The metadata epoch that `fenced` derives from.
    epoch: AtomicU64,
    fenced: Mutex<BTreeMap<HostId, Rejection>>,
    last_addresses: Mutex<BTreeMap<HostId, SocketAddr>>,
    lost_addresses: Mutex<BTreeSet<SocketAddr>>,
    local_fence: OnceLock<Rejection>,
    address_claim: OnceLock<AddressClaim>,
    changed: Signal,
}

impl Admission {
    /// Sets the cluster name, which distinguishes former peers from unrelated clusters.
    pub fn set_cluster_name(&self, name: &str) {
        self.cluster_name_crc.store(crc32(name.as_bytes()), Ordering::Relaxed);
    }

    /// Returns the address that `host` advertised in its latest handshake, even a rejected one.
    pub fn last_address(&self, host: HostId) -> Option<SocketAddr> {
        self.last_addresses.lock().get(&host).copied()
    }

    /// Returns the first rejection in which a peer reported that this node is fenced or has left.
    pub fn local_fence(&self) -> Option<&Rejection> {
        self.local_fence.get()
    }

    /// Returns the first claim to this node's address.
    pub fn address_claim(&self) -> Option<AddressClaim> {
        self.address_claim.get().copied()
    }

    /// Returns the signal that is notified when this node is fenced or its address is claimed.
    pub fn changed(&self) -> &Signal {
        &self.changed
    }

    /// Sets the addresses of the members that were declared lost. They may still operate as the old
    /// cluster, so their rejections do not fence this node.
    pub fn set_lost_addresses(&self, addresses: BTreeSet<SocketAddr>) {
        *self.lost_addresses.lock() = addresses;
    }

    pub(super) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    pub(super) fn cluster_name_crc(&self) -> u32 {
        self.cluster_name_crc.load(Ordering::Relaxed)
    }

    /// Replaces the set of fenced hosts and returns those that were not fenced before.
    pub(super) fn set_fenced(&self, epoch: u64, hosts: BTreeMap<HostId, Rejection>) -> Vec<HostId> {
        self.epoch.store(epoch, Ordering::Relaxed);
        let mut fenced = self.fenced.lock();
        let added = hosts.keys().filter(|host| !fenced.contains_key(host)).copied().collect();
        *fenced = hosts;
        added
    }

    pub(super) fn check(&self, host: HostId) -> Result<(), Rejection> {
        self.fenced.lock().get(&host).cloned().map_or(Ok(()), Err)
    }

    /// Records what an inbound `hello` reveals, whether or not it is accepted.
    pub(super) fn observe_hello(&self, local: &NodeIdentity, hello: &Hello) {
        let peer = &hello.identity;
        let foreign_id = peer.cluster_id.filter(|id| Some(*id) != local.cluster_id);
        // A node that merely lists this address as a seed expects no particular host.
        let expects_member = hello.expected_host_id.is_some_and(|id| id != local.host_id);
        if let Some(cluster_id) = foreign_id
            && expects_member
            && hello.cluster_name_crc == self.cluster_name_crc()
            && self.address_claim.set(AddressClaim { cluster_id, peer: peer.address }).is_ok()
        {
            self.changed.notify_all();
        }
        if foreign_id.is_none() || local.cluster_id.is_none() {
            let mut addresses = self.last_addresses.lock();
            if addresses.len() >= ADDRESSES_MAX {
                addresses.pop_first();
            }
            addresses.insert(peer.host_id, peer.address);
        }
    }

    /// Records a peer's rejection of an outbound connection.
    pub(super) fn observe_rejection(&self, peer: SocketAddr, rejection: &Rejection) {
        if self.lost_addresses.lock().contains(&peer) {
            return;
        }
        let is_fenced = match rejection.reason {
            Some(RejectReason::Left) => true,
            // A lagging peer may not know yet that the fence was lifted.
            Some(RejectReason::Fenced) => rejection.epoch >= self.epoch(),
            _ => false,
        };
        if is_fenced && self.local_fence.set(rejection.clone()).is_ok() {
            self.changed.notify_all();
        }
    }
}
