package review

// This file explains the ceremonies that handle the DKEK (device key encryption key) and its shares. A rekey
// replaces the DKEK: it deals a new one, rewraps the keys, provisions the devices and retires the former DKEK.
//
// Share files hold parts of a DKEK outside the cluster. An export writes them, and a request with Files set reads
// them. A line is "unverified" if it comes from a node's status instead of the request that the approver signs.

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// createPurpose returns the purpose of a DKEK creation from share files, or "" if the default purpose applies.
func createPurpose(req *fsm.CeremonyRequest) string {
	if len(req.Files) > 0 {
		return "import an existing DKEK, and load it into every device"
	}
	return ""
}

// resharePurpose returns the purpose of a special kind of reshare, or "" if the default purpose applies.
func resharePurpose(req *fsm.CeremonyRequest) string {
	switch {
	case len(req.Files) > 0:
		return "distribute new shares of the same DKEK, computed from external share files"
	case req.Plan.IsRekey():
		return "replace the DKEK with a new one, which cannot be undone"
	case req.Retire != dkek.KCV{}:
		return "permanently erase the shares of the former DKEK, and distribute new shares of the current one"
	}
	return ""
}

// explainReshare shows the consequences of a reshare that reads share files or is a step of a rekey.
func (x *explainer) explainReshare(context.Context) {
	req := x.request
	if len(req.Files) > 0 {
		x.addRow("source", "shares from the files that people enter on the nodes below, not the nodes' shares")
		x.addRow("the normal way", hints.For(cause.ReshareFromFiles))
	}
	switch {
	case req.Plan.IsRekey():
		x.addRow("what follows", "no key can be created until the keys are rewrapped and devices have the new DKEK; "+
			"existing keys remain usable")
		if warning := fewerHoldersWarning(x.session, req); warning != "" {
			x.warn(warning)
		}
	case req.Retire != dkek.KCV{}:
		x.addRow("erases the former DKEK", req.Retire.String())
		x.warn("backups from before the keys were rewrapped can no longer be restored afterwards, " +
			"including those of a program that embeds the nodes")
	}
}

func (x *explainer) explainProvision(ctx context.Context) {
	target := x.recipients[0].Node // a provision has exactly one recipient
	if isRekeyProvision(ctx, x.session, x.request, target.Node) {
		x.addUnverified("part of (unverified)",
			"step 3 of a rekey: the device has the former DKEK, and gets the new one")
	}
}

// explainRewrap shows which hosts would see both DKEKs in order to wrap the keys under the new one.
// The writer commits the new wrapped keys, and an optional second recipient checks them.
func (x *explainer) explainRewrap(context.Context) {
	req := x.request
	x.warn("the hosts that receive shares will see both DKEKs and every key, including keys with an approval rule")
	x.addRow("writer", x.session.NodeName(req.Rewrap.Writer))
	for _, r := range x.recipients {
		if r.Node.Node != req.Rewrap.Writer {
			x.addRow("checker", x.session.NodeName(r.Node.Node))
		}
	}
	x.addRow("former DKEK", fmt.Sprintf("epoch %d (KCV %s)", req.Rewrap.Former.Epoch, req.Rewrap.Former.KCV))
}

// isRekeyProvision reports whether provisioning the device of node is a step of a rekey in progress. It relies on
// the unverified DKEK status, and returns false if that is unavailable.
func isRekeyProvision(ctx context.Context, s *session.Session, req *fsm.CeremonyRequest, node dkek.NodeID) bool {
	status, err := s.Client.DKEKStatus(s.WithTrace(ctx))
	if err != nil || status.Rekey == nil || status.KCV != req.Source.KCV.String() {
		return false
	}
	awaitingNewDKEK := status.Rekey.NotRefilled
	return slices.ContainsFunc(s.Trust.Members(), func(m api.Endpoint) bool {
		return m.ID == node.String() && slices.Contains(awaitingNewDKEK, m.Name)
	})
}

// warnOfLostDevices adds a warning for each device whose record as lost the approver would override.
func (x *explainer) warnOfLostDevices(notLost []string) {
	for _, serial := range notLost {
		x.warn("this lets device " + serial + " get the DKEK even if it is recorded as lost: " +
			"approve only if you know that nobody else has that device")
	}
}

// explainEscrow shows which people would receive a share, and which nodes would deal the shares.
func (x *explainer) explainEscrow(ctx context.Context) {
	e := x.request.Escrow
	x.addRow("DKEK access",
		fmt.Sprintf("any %d of these %d people, for ever", e.Plan.Threshold, len(e.People)))
	var people []api.EscrowPerson
	for _, p := range e.People {
		people = append(people, api.EscrowPerson{Name: p.Name, Recipient: p.Recipient})
		x.addDetail("a share for",
			fmt.Sprintf("%s, %s, file written at %s", p.Name, p.Recipient, x.session.NodeName(p.Writer)))
	}
	for _, d := range e.Plan.Dealers {
		x.addDetail("distributed by", x.session.NodeName(d.Node)+" "+words.ShortID(d.Fingerprint.String()))
	}
	status, _ := x.session.Client.DKEKStatus(x.session.WithTrace(ctx)) // a warning must not make the review fail
	for _, text := range RemovedOperatorWarnings(status, people) {
		x.warnUnverified(text)
	}
}

// explainShareFiles shows the nodes at which an export of the DKEK would write share files.
func (x *explainer) explainShareFiles(context.Context) {
	for _, id := range x.request.Quorum { // a threshold of holders, not a Raft quorum
		x.addRow("a share file at", x.session.NodeName(id))
	}
}

func (x *explainer) explainDrill(context.Context) {
	x.addRow("keys to test", strconv.Itoa(x.request.Sample))
}

// fewerHoldersWarning returns a warning if a pinned member would receive no share of the new DKEK, and "" otherwise.
func fewerHoldersWarning(s *session.Session, req *fsm.CeremonyRequest) string {
	var holders []api.Endpoint
	for _, h := range req.Plan.Holders {
		holders = append(holders, s.HolderEndpoint(h))
	}
	others := clusterfile.SubtractMembers(s.Trust.Members(), holders)
	if len(others) == 0 {
		return ""
	}
	return fmt.Sprintf("any %d of %s will have the new DKEK, and no share goes to %s: "+
		"approve only if you know that the omitted nodes hold no share now",
		req.Plan.Threshold, describe.MemberNames(holders), describe.MemberNames(others))
}

// DescribeRewrapExposure describes the secrets that a rewrap exposes to the hosts h.
func DescribeRewrapExposure(h api.RekeyHosts) string {
	return describe.RekeyHosts(h) + " will see both DKEKs and every key"
}

// RemovedOperatorWarnings returns a warning for each escrow recipient whom d lists as a removed operator.
func RemovedOperatorWarnings(d api.DKEK, people []api.EscrowPerson) (warnings []string) {
	for _, p := range people {
		if slices.Contains(d.FormerOperators, p.Name) {
			warnings = append(warnings, fmt.Sprintf("an operator key of %s was removed: check that %[1]s should get "+
				"a share, and that nobody else has the escrow key for %s", p.Name, p.Recipient))
		}
	}
	return warnings
}
