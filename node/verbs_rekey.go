package node

import (
	"context"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/internal/ceremony"
)

// RekeyCheck is the result of [Node.CheckRekey].
type RekeyCheck struct {
	Obstacles []string // what would keep a rekey from reaching its end, and what to do
	// Writer and Checker would rewrap the keys. They are zero if no rewrap is to come, or if no member could.
	Writer, Checker dkek.NodeID
	// Outages are those of the obstacles that [CeremonyOptions.AcceptOutage] or api.OutageAccepted overcomes.
	Outages []string
	// MissingShares are those of the obstacles that name a holder without a readable share.
	MissingShares []string
	// Warnings say what does not block the next step, but will stop a later one or is unwise.
	Warnings []string
}

// CheckRekey says what would block the replacement of the DKEK, or its next step if it has begun. It changes nothing
// but scratch devices. writer and checker are those of [Node.OpenRewrap]. docs/tasks/rekey.md describes all steps.
func (n *Node) CheckRekey(ctx context.Context, writer, checker dkek.NodeID) (RekeyCheck, error) {
	if _, err := n.local.Membership(); err != nil {
		return RekeyCheck{}, err
	}
	check, err := n.ceremonies.CheckRekey(ctx, writer, checker)
	return RekeyCheck(check), err
}

// OpenRekey opens the reshare in which the holders deal a new DKEK. Its success cannot be taken back. From then on, no key
// can be made until [Node.OpenRewrap] has succeeded and a device has the new DKEK ([Node.OpenProvision]). Uses go on.
func (n *Node) OpenRekey(ctx context.Context, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRekey(ctx, ceremony.Options(options)))
}

// OpenRewrap opens the ceremony in which the writer wraps every key under the new DKEK, and the checker computes that again.
// The hosts of both see both DKEKs and every key. Zero is a member with a software device. A cluster of one member has no checker.
func (n *Node) OpenRewrap(ctx context.Context, writer, checker dkek.NodeID, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRewrap(ctx, writer, checker, ceremony.Options(options)))
}

// OpenRetire opens the reshare that erases the shares of the former DKEK, which has this check value. After it, no backup
// from before the end of the rewrap can be restored, nor such a backup of the program around the node.
func (n *Node) OpenRetire(ctx context.Context, former dkek.KCV, options CeremonyOptions) (*CeremonyInfo, error) {
	if _, err := n.local.Membership(); err != nil {
		return nil, err
	}
	return toCeremonyInfo(n.ceremonies.OpenRetire(ctx, former, ceremony.Options(options)))
}
