// Package safety answers one question: what would bring the keys back now? It takes shares, devices, escrows and
// backups together, for the DKEK in force and the former one. The status, the check of a rekey, the guards, the warnings
// for approvers and the hints of refusals all ask it, so they agree with each other.
//
// It also has the table of [Protections], for the present status and for the [Projection] of a plan.
//
// Every function is pure. A node collects the [Facts] with the package node/internal/survey.
package safety

import (
	"fmt"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// Facts are everything on which the return of the keys depends.
type Facts struct {
	Current   DKEK // the one in force; zero if there is none yet
	Former    DKEK // the one before it; zero if there was none, and without shares once it is retired
	RewrapDue bool // the shares of Former are needed too
	Hosted    bool // the nodes are on a host's log
	Devices   []Device
	Keys      []KeyGroup
	Backup    Backup
}

// DKEK says where the parts of one DKEK are.
type DKEK struct {
	KCV       dkek.KCV
	Epoch     uint64
	Threshold int
	Shares    []Share // one for each holder, sorted by name
	HasFiles  bool    // an escrow, an export or an import of it is known
}

// ShareState is the condition of a share. The states are ordered from the worst to the best.
type ShareState int

const (
	ShareRemoved     ShareState = iota // its holder is no member
	ShareDamaged                       // its holder cannot read it
	ShareUnavailable                   // it is not known to be damaged, but its holder cannot give it now
	ShareAvailable                     // its holder answers, and can give it
)

// Share is the share of one holder.
type Share struct {
	Node   dkek.NodeID
	Name   string
	State  ShareState
	Reason string // it is not good
}

// KeyGroup are live key versions that are alike.
type KeyGroup struct {
	fsm.VersionClass
	Count  int
	HeldBy []dkek.NodeID
}

// Backup describes the newest backup. It is zero if none is known.
type Backup struct {
	Known bool
	// UnderCurrent and UnderFormer say which DKEK is known to open it.
	UnderCurrent, UnderFormer bool
}

// Holders returns the names of the holders whose shares are in this state or a better one.
func (d DKEK) Holders(atLeast ShareState) (names []string) {
	for _, s := range d.Shares {
		if s.State >= atLeast {
			names = append(names, s.Name)
		}
	}
	return names
}

// Usable reports whether the DKEK can be put together now.
func (d DKEK) Usable() bool { return len(d.Holders(ShareAvailable)) >= d.Threshold }

// isLost reports whether the shares would be too few even if every member answered.
func (d DKEK) isLost() bool { return len(d.Holders(ShareUnavailable)) < d.Threshold }

func (d DKEK) hasHolder(id dkek.NodeID) bool {
	return slices.ContainsFunc(d.Shares, func(s Share) bool { return s.Node == id })
}

// describeShortage counts the good shares, and says why the others do not count.
func (d DKEK) describeShortage() string {
	var missing []string
	for _, s := range d.Shares {
		if s.State != ShareAvailable {
			missing = append(missing, s.Name+" ("+s.Reason+")")
		}
	}
	return fmt.Sprintf("%s with a readable share and %s needed; missing: %s",
		words.Count(len(d.Holders(ShareAvailable)), "holder answers", "holders answer"), words.Count(d.Threshold, "is", "are"), strings.Join(missing, ", "))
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

// countVersions returns the number of key versions that pass a test.
func (f Facts) countVersions(match func(KeyGroup) bool) (count int) {
	for _, k := range f.Keys {
		if match(k) {
			count += k.Count
		}
	}
	return count
}

// countUnderFormer counts the key versions that the former DKEK would open in a new backup.
func (f Facts) countUnderFormer() int {
	return f.countVersions(func(k KeyGroup) bool { return k.Under(f.Former.KCV) })
}

// WrappingKCVs returns the DKEKs that would open keys in a new backup. After the restore of a backup from an earlier
// rekey, these include the one before the former DKEK, until the keys are rewrapped.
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

// needsFormer reports whether some keys come back only with the former DKEK.
func (f Facts) needsFormer() bool { return f.RewrapDue && f.countUnderFormer() > 0 }

// SpareShares returns how many more good shares can be lost.
func (f Facts) SpareShares() int {
	spare := len(f.Current.Holders(ShareAvailable)) - f.Current.Threshold
	if f.RewrapDue {
		spare = min(spare, len(f.Former.Holders(ShareAvailable))-f.Former.Threshold)
	}
	return max(0, spare)
}
