package operator

import (
	"context"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// reviewLine is one line of an explanation.
type reviewLine struct {
	Label, Text string
	Detail      bool // it belongs to the line before
	Warning     bool // it names a risk or an unusual power
	Unverified  bool // a node reports it, and it is not signed
}

// explanation is a ceremony in words.
type explanation struct {
	Summary     string // one sentence
	Lines       []reviewLine
	Requester   trust.Caller // zero for kinds that name nobody
	UnknownKeys []string     // the fingerprints that should be pinned, and are not
}

// explainCeremony describes the Open o of the ceremony c, with the recipients that o names.
func explainCeremony(
	ctx context.Context, s *session, c api.Ceremony, o *fsm.Open, recipients []*fsm.RecipientStatement,
) (_ explanation, err error) {
	kind, x := kinds[o.Kind], &explainer{session: s, open: o, recipients: recipients}
	if kind.needsOperators {
		if x.set, err = s.pinnedOperators(ctx); err != nil {
			return explanation{}, err
		}
	}
	if kind.requester != nil {
		x.requester = s.trust.CallerOf(ctx, kind.requester(o).String())
	}
	x.explain(ctx, kind, c)
	return explanation{
		Summary: kind.summaryOf(o, x.requester.Name), Lines: x.lines,
		Requester: x.requester, UnknownKeys: x.unknownKeys(kind),
	}, nil
}

// explainer collects the lines of a review.
type explainer struct {
	session    *session
	open       *fsm.Open
	recipients []*fsm.RecipientStatement
	requester  trust.Caller
	set        fsm.OperatorSet // only if the kind needs it
	lines      []reviewLine
}

func (x *explainer) add(l reviewLine) {
	l.Text = api.OneLine(l.Text)
	x.lines = append(x.lines, l)
}

func (x *explainer) row(label, text string) { x.add(reviewLine{Label: label, Text: text}) }
func (x *explainer) detail(label, text string) {
	x.add(reviewLine{Label: label, Text: text, Detail: true})
}

func (x *explainer) unverified(label, text string) {
	x.add(reviewLine{Label: label, Text: text, Unverified: true})
}

func (x *explainer) warn(text string) { x.add(reviewLine{Label: "WARNING", Text: text, Warning: true}) }

func (x *explainer) warnUnverified(text string) {
	x.add(reviewLine{Label: "WARNING", Text: text, Warning: true, Unverified: true})
}

// explain describes what would be signed, as read from the Open itself. What only the node says is marked as
// unverified.
func (x *explainer) explain(ctx context.Context, kind kind, c api.Ceremony) {
	o := x.open
	if o.Use != nil {
		x.row("request", kind.summaryOf(o, x.requester.Name))
	}
	x.row("ceremony", o.Ceremony.String())
	x.row("kind", o.Kind.String()+": "+kind.purposeOf(o))
	if strings.HasPrefix(o.Reason, api.OutageAccepted) {
		x.warn("this accepts an outage: a device may be erased although no other one serves its keys meanwhile")
	}
	if kind.effects != nil {
		kind.effects(x, ctx)
	}
	for _, warning := range c.Warnings {
		x.warnUnverified(warning + " (the node's word)")
	}
	if o.Purpose != "" {
		x.row("purpose", o.Purpose)
	}
	x.row("reason", o.Reason)
	for _, stuck := range c.Waiting {
		x.unverified("waits for", stuck.Node+": "+stuck.Why)
	}
	x.row("opened by", x.session.nodeName(o.Opener.Node))
	x.row("expires", words.Time(time.UnixMilli(o.Expires)))
	if o.Source.Epoch > 0 {
		what := "shares of epoch"
		if len(o.Files) > 0 {
			what = "instead of epoch"
		}
		x.row(what, fmt.Sprintf("%d (KCV %s)", o.Source.Epoch, o.Source.KCV))
	}
	for _, r := range x.recipients {
		device := "device " + r.DeviceKind + " " + r.DeviceSerial
		if r.DeviceKind == fsm.NoDevice {
			device = "no device: proves nothing"
		}
		what := "shares go to"
		if o.Rewrap != nil {
			device = "in the memory of its host"
		}
		if o.Import != nil && o.Source.Epoch == 0 {
			what = "keys go to"
		}
		x.row(what, fmt.Sprintf("%s, %s, key %s", x.session.nodeName(r.Node.Node), device,
			words.ShortID(r.Node.Fingerprint.String())))
	}
	x.explainHolders(o)
	for _, m := range x.session.newMembersIn(o) {
		x.row("new member", describe.Member(m)+", not accepted yet")
	}
	if kind.terms != nil {
		kind.terms(x, ctx)
	}
	x.unverified("state (unverified)", describe.State(c)+" "+c.Detail)
	if c.EndedAt != nil {
		x.unverified("ended (unverified)", words.Time(*c.EndedAt))
	}
	x.unverified("approvals (unverified)", fmt.Sprintf("%d of %d", len(c.Approvals), c.Needed))
	for _, a := range c.Approvals {
		text := a.Name + " " + words.ShortID(a.Operator) + " " + words.Time(a.At)
		x.add(reviewLine{Text: text, Detail: true, Unverified: true})
	}
	for _, d := range c.Denials {
		x.unverified("denied by (unverified)", strings.TrimSuffix(d.Name+": "+d.Reason, ": "))
	}
}

func (x *explainer) explainHolders(o *fsm.Open) {
	if o.Plan != nil {
		x.row("new epoch", fmt.Sprintf("%d, any %d of %s", o.Plan.Epoch, o.Plan.Threshold,
			words.Count(len(o.Plan.Holders), "holder")))
	}
	for i, count := range o.Files {
		x.row("share files at", fmt.Sprintf("%s: %d", x.session.nodeName(o.Plan.Dealers[i].Node), count))
	}
	if len(o.Files) > 0 && o.Plan.KCV != (dkek.KCV{}) {
		x.row("KCV must be", o.Plan.KCV.String())
	} else if len(o.Files) > 0 {
		x.row("KCV must be", "anything: compare it at the end")
	}
	if len(o.Files) > 0 {
		x.row("origin from then on", fmt.Sprintf("%s: nobody can say who has seen the DKEK", o.Plan.Origin))
	}
	if o.Successor != nil {
		x.row("then a reshare",
			fmt.Sprintf("any %d of %s, no further approval", o.Successor.Threshold,
				words.Count(len(o.Successor.Holders), "holder")))
		if o.Successor.Replaced != (dkek.NodeID{}) {
			x.detail("without", x.session.nodeName(o.Successor.Replaced))
		}
	}
	for _, h := range holdersOf(o) {
		note := ""
		if err := x.session.trust.CheckHolder(h); err != nil {
			note = "  NOT AS IN YOUR CLUSTER FILE"
		}
		x.detail("holder", x.session.nodeName(h.Node)+" "+words.ShortID(h.Fingerprint.String())+note)
	}
}

// unknownKeys returns the fingerprints in the Open that the cluster file should vouch for, and does not.
func (x *explainer) unknownKeys(kind kind) []string {
	o := *x.open
	if kind.dropUnpinned != nil {
		kind.dropUnpinned(&o)
	}
	keys := fingerprintsIn(reflect.ValueOf([]any{o, x.recipients}))
	if kind.requester != nil && x.requester.Source == "" { // no cluster file has clients
		keys = append(keys, x.requester.Fingerprint)
	}
	slices.Sort(keys)
	return unknownOf(slices.Compact(keys), x.session.trust.File, x.session.newMembersIn(x.open))
}

// unknownOf returns the fingerprints that are neither a pinned operator's nor an accepted member's. A
// cluster file takes new members as a node lists them, so it is not enough that the file has one.
func unknownOf(keys []string, file *client.ClusterFile, unaccepted []api.Endpoint) []string {
	if file == nil {
		return keys
	}
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		hasKey := func(o api.OperatorKey) bool { return fsm.FingerprintOf(o.Public).String() == key }
		if file.Operators != nil && slices.ContainsFunc(file.Operators.Operators, hasKey) {
			return true
		}
		isNew := slices.ContainsFunc(unaccepted, func(m api.Endpoint) bool { return m.Fingerprint == key })
		return slices.Contains(file.Fingerprints(), key) && !isNew
	})
}
