// Package safety determines whether and how a cluster's keys could be recovered, and what a change would put at risk.
// The status, the checks before a rekey or a removal, the warnings for approvers and the hints in errors all use this
// package, so that they agree with each other. Its API may change in any release.
//
// Start with [Facts], which combines shares, devices, escrows and backups, for both the current DKEK (device key
// encryption key) and the former one. A node collects the facts with package node/internal/survey. [Protections]
// computes from a status the table of protections, which has one row for each safeguard, such as backups.
// [Projection] predicts how a plan would change that table. It also decides, for nodes and plans alike, whether a
// removal would leave a key without a device.
//
// Messages and comments refer to the steps of a rekey, which replaces the DKEK, by number:
//
//  1. Deal: the holders receive shares of the new DKEK.
//  2. Rewrap: each key is wrapped under the new DKEK.
//  3. Refill: each device receives the new DKEK. A card or token has to be erased first.
//  4. Drop: the wrapped keys under the former DKEK are deleted.
//
// The package performs no I/O and reads no clock.
package safety

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Facts describes everything on which the recovery of the keys depends.
type Facts struct {
	Current   DKEK // zero if the cluster has no DKEK yet
	Former    DKEK // the DKEK that the last rekey replaced, or zero; it has no shares once it is retired
	RewrapDue bool // whether a rewrap is pending, so that the shares of Former are still needed
	Hosted    bool // whether the nodes use the Raft log of a host program
	Devices   []Device
	Keys      []KeyGroup
	Backup    Backup
}

// DKEK describes the shares and share files of one DKEK. It contains no secret.
type DKEK struct {
	KCV       dkek.KCV
	Epoch     uint64
	Threshold int
	Shares    []Share // one for each holder, sorted by name
	HasFiles  bool    // whether share files are known to exist, from an escrow, an export or an import
}

// ShareState is the condition of a share. The states are ordered from the worst to the best.
type ShareState int

const (
	ShareRemoved     ShareState = iota // the holder is no longer a member
	ShareDamaged                       // the holder cannot read the share
	ShareUnavailable                   // the share is not known to be damaged, but cannot be released now
	ShareAvailable                     // the holder responds and can release the share
)

// Share is the share of one holder.
type Share struct {
	Node   dkek.NodeID
	Name   string
	State  ShareState
	Reason string // why the share is not available, or empty
}

// KeyGroup is a set of live key versions that agree in their type, wrapping format, DKEKs and the other properties of
// an [fsm.VersionClass]. Its method Under reports whether they are wrapped under a given DKEK.
type KeyGroup struct {
	fsm.VersionClass
	Count  int           // the number of versions in the group
	HeldBy []dkek.NodeID // the members whose devices hold these versions
}

// Backup describes the newest backup. It is zero if none is known.
type Backup struct {
	Known bool
	// UnderCurrent and UnderFormer report which DKEKs are known to unwrap the keys in the backup.
	UnderCurrent, UnderFormer bool
}

// Holders returns the names of the holders whose shares are in the given state or a better one.
func (d DKEK) Holders(atLeast ShareState) (names []string) {
	for _, s := range d.Shares {
		if s.State >= atLeast {
			names = append(names, s.Name)
		}
	}
	return names
}

// Usable reports whether enough shares are available to assemble the DKEK now.
func (d DKEK) Usable() bool { return len(d.Holders(ShareAvailable)) >= d.Threshold }

// isLost reports whether there would be too few shares even if every member responded.
func (d DKEK) isLost() bool { return len(d.Holders(ShareUnavailable)) < d.Threshold }

func (d DKEK) hasHolder(id dkek.NodeID) bool {
	return slices.ContainsFunc(d.Shares, func(s Share) bool { return s.Node == id })
}

// describeShortage compares the available shares with the threshold, and explains why each other share is missing.
func (d DKEK) describeShortage() string {
	var missing []string
	for _, s := range d.Shares {
		if s.State != ShareAvailable {
			missing = append(missing, s.Name+" ("+s.Reason+")")
		}
	}
	return fmt.Sprintf("%s available, but %s needed; missing: %s",
		words.Count(len(d.Holders(ShareAvailable)), "DKEK share is", "DKEK shares are"),
		words.Count(d.Threshold, "is", "are"), strings.Join(missing, ", "))
}

// Without returns the DKEK as it would be after the removal of members.
func (d DKEK) Without(ids ...dkek.NodeID) DKEK {
	d.Shares = slices.Clone(d.Shares)
	for i, s := range d.Shares {
		if slices.Contains(ids, s.Node) {
			d.Shares[i].State, d.Shares[i].Reason = ShareRemoved, "to be removed"
		}
	}
	return d
}

// Without returns the facts as they would be after the removal of members.
func (f Facts) Without(ids ...dkek.NodeID) Facts {
	f.Current, f.Former = f.Current.Without(ids...), f.Former.Without(ids...)
	f.Devices = slices.DeleteFunc(slices.Clone(f.Devices), func(d Device) bool { return slices.Contains(ids, d.Node) })
	return f
}

// countVersions returns the number of key versions in the groups that satisfy match.
func (f Facts) countVersions(match func(KeyGroup) bool) (count int) {
	for _, k := range f.Keys {
		if match(k) {
			count += k.Count
		}
	}
	return count
}

// countUnderFormer counts the key versions that are still wrapped under the former DKEK. This includes a rewrapped
// version until its old wrapped key is dropped.
func (f Facts) countUnderFormer() int {
	return f.countVersions(func(k KeyGroup) bool { return k.Under(f.Former.KCV) })
}

// WrappingKCVs returns the check values of the current DKEK and of every other DKEK under which a key is wrapped.
// Each of the others would unwrap some keys in a backup that was taken now.
//
// There can be more than two. Restoring a backup from an earlier rekey brings back keys that are wrapped under the
// predecessor of the former DKEK, which is then listed until those keys are rewrapped.
func (f Facts) WrappingKCVs() []dkek.KCV {
	all := []dkek.KCV{f.Current.KCV}
	for _, k := range f.Keys {
		for _, kcv := range []dkek.KCV{k.KCV, k.FormerKCV} {
			if kcv != (dkek.KCV{}) && !slices.Contains(all, kcv) {
				all = append(all, kcv)
			}
		}
	}
	return all
}

// needsFormer reports whether the recovery of some keys still depends on the former DKEK.
func (f Facts) needsFormer() bool { return f.RewrapDue && f.countUnderFormer() > 0 }

// SpareShares returns how many of the available shares can be lost without falling below the threshold. While a rewrap
// is pending, it returns the lower of the numbers for the current and the former DKEK.
func (f Facts) SpareShares() int {
	spare := len(f.Current.Holders(ShareAvailable)) - f.Current.Threshold
	if f.RewrapDue {
		spare = min(spare, len(f.Former.Holders(ShareAvailable))-f.Former.Threshold)
	}
	return max(0, spare)
}
