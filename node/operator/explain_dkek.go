package operator

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func createPurpose(o *fsm.Open) string {
	if len(o.Files) > 0 {
		return "import an existing DKEK, and put it into every device"
	}
	return ""
}

func resharePurpose(o *fsm.Open) string {
	switch {
	case len(o.Files) > 0:
		return "deal new shares of the same DKEK, from share files that come from outside"
	case o.Plan.Fresh():
		return "replace the DKEK by a new one, which cannot be taken back"
	case o.Retire != dkek.KCV{}:
		return "erase the shares of the former DKEK for good, and deal new shares of the present one"
	}
	return ""
}

// explainReshare shows what follows from a reshare that takes share files, or is a step of a rekey.
func (x *explainer) explainReshare(context.Context) {
	o := x.open
	if len(o.Files) > 0 {
		x.row("what is dealt", "not what the holders have, but what people type in at the nodes below")
		x.row("the normal way", "nodectl dkek reshare without files, while enough holders have their shares")
	}
	switch {
	case o.Plan.Fresh():
		x.row("what follows", "no key can be made until the keys are rewrapped and devices have the new DKEK; "+
			"uses go on")
		if warning := x.op.fewerHolders(o); warning != "" {
			x.warn(warning)
		}
	case o.Retire != dkek.KCV{}:
		x.row("erases the former DKEK", o.Retire.String())
		x.warn("no backup from before the rewrap can then be restored, " +
			"nor such a backup of a program that embeds the nodes")
	}
}

func (x *explainer) explainProvision(ctx context.Context) {
	if x.op.isRefill(ctx, x.open, x.recipients[0].Node.Node) {
		x.unverified("part of (unverified)", "step 3 of a rekey: the device has the former DKEK, and gets the new one")
	}
}

func (x *explainer) explainRewrap(context.Context) {
	o := x.open
	x.warn("the hosts that get shares see both DKEKs and every key, also keys with a rule")
	x.row("writer", x.op.nodeName(o.Rewrap.Writer))
	for _, r := range x.recipients {
		if r.Node.Node != o.Rewrap.Writer {
			x.row("checker", x.op.nodeName(r.Node.Node))
		}
	}
	x.row("former DKEK", fmt.Sprintf("epoch %d (KCV %s)", o.Rewrap.Former.Epoch, o.Rewrap.Former.KCV))
}

// isRefill reports whether the node that answers takes a provision for a step of a rekey.
func (op *Operator) isRefill(ctx context.Context, o *fsm.Open, node dkek.NodeID) bool {
	d, err := op.client.DKEKStatus(op.traced(ctx))
	if err != nil || d.Rekey == nil || d.KCV != o.Source.KCV.String() {
		return false
	}
	return slices.ContainsFunc(op.trust.Members(), func(m api.Endpoint) bool {
		return m.ID == node.String() && slices.Contains(d.Rekey.NotRefilled, m.Name)
	})
}

// explainEscrow shows who would get a share.
func (x *explainer) explainEscrow(ctx context.Context) {
	e := x.open.Escrow
	x.row("who has the DKEK then", fmt.Sprintf("any %d of these %d people, for ever", e.Plan.Threshold, len(e.People)))
	var people []api.EscrowPerson
	for _, p := range e.People {
		people = append(people, api.EscrowPerson{Name: p.Name, Recipient: p.Recipient})
		x.detail("a share for", fmt.Sprintf("%s, %s, file written at %s", p.Name, p.Recipient, x.op.nodeName(p.Writer)))
	}
	for _, d := range e.Plan.Dealers {
		x.detail("dealt by", x.op.nodeName(d.Node)+" "+words.ShortID(d.Fingerprint.String()))
	}
	d, _ := x.op.client.DKEKStatus(x.op.traced(ctx)) // a warning must not make the review fail
	for _, text := range sharesOfFormerOperators(d, people) {
		x.warnUnverified(text)
	}
}

func (x *explainer) explainQuorum(context.Context) {
	for _, id := range x.open.Quorum {
		x.row("a share file at", x.op.nodeName(id))
	}
}

func (x *explainer) explainDrill(context.Context) {
	x.row("blobs to prove", strconv.Itoa(x.open.Sample))
}
