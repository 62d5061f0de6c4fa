package node

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
)

// A rekey replaces the DKEK in a series of ceremonies:
//
//  1. [Node.OpenRekey] deals the shares of a new DKEK.
//  2. [Node.OpenRewrap] wraps every key under the new DKEK. One member, the writer, computes the wrapped keys, and
//     another, the checker, verifies them.
//  3. [Node.OpenProvision] loads the new DKEK into each device in turn.
//  4. [Node.OpenRetire] erases the shares of the former DKEK.

// RekeyCheck is the result of [Node.CheckRekey].
type RekeyCheck struct {
	Obstacles []string // problems that would prevent the rekey from completing, with their remedies
	// Writer and Checker are the members that would rewrap the keys. They are zero if no rewrap remains to be
	// done, or if no member could do it.
	Writer, Checker dkek.NodeID
	// Outages is the subset of Obstacles in which the rekey would erase the last device that serves a key.
	// [CeremonyOptions.AcceptOutage] overrides them.
	Outages []string
	// MissingShares is the subset of Obstacles that concerns holders without a readable share.
	MissingShares []string
	// Warnings describe risks, and problems that will block a later step but not the next one.
	Warnings []string
}

// CheckRekey reports what would block a rekey (the replacement of the DKEK), or the next step of a rekey that is
// in progress. It may erase scratch devices, but changes nothing else. writer and checker have the same meaning
// as in [Node.OpenRewrap]. docs/tasks/rekey.md describes all the steps.
func (n *Node) CheckRekey(ctx context.Context, writer, checker dkek.NodeID) (RekeyCheck, error) {
	if _, err := n.local.Membership(); err != nil {
		return RekeyCheck{}, err
	}
	check, err := n.ceremonies.CheckRekey(ctx, writer, checker)
	return RekeyCheck(check), err
}

// OpenRekey opens the first step of a rekey: a reshare in which the holders deal a new DKEK. Once the ceremony
// has succeeded, it cannot be undone. Existing keys remain usable, but no key can be created until the rewrap has
// succeeded ([Node.OpenRewrap]) and a device has the new DKEK ([Node.OpenProvision]).
func (n *Node) OpenRekey(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRekey(ctx, ceremony.Options(options)))
}

// OpenRewrap opens the ceremony in which writer wraps every key under the new DKEK, and checker verifies the
// results by recomputing them. The hosts of both nodes see both DKEKs and every key. If either ID is zero, a
// reachable member with a software device is chosen. A cluster of one member has no checker.
func (n *Node) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID,
	options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRewrap(ctx, writer, checker, ceremony.Options(options)))
}

// OpenRetire opens the last step of a rekey: a reshare after which the holders erase their shares of the former
// DKEK. former must be that DKEK's check value. Afterwards, backups from before the end of the rewrap can no
// longer be restored. This includes the host program's own backups.
func (n *Node) OpenRetire(ctx context.Context, former dkek.KCV, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRetire(ctx, former, ceremony.Options(options)))
}
