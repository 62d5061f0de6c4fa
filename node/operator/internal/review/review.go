// Package review describes a ceremony or a plan to the person who is asked to approve it. It signs nothing.
//
// A ceremony is an operation that requires signed approvals, and a plan is a list of steps that is reviewed once.
// Start with [ExplainCeremony] and [ExplainPlan].
//
// A malicious node could misrepresent what an approval permits. A description is therefore derived from the
// request that will be signed, and from the keys that are pinned in the approver's own cluster file. Status
// that only a node reports is marked as unverified.
package review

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
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
)

// Line is one line of an explanation.
type Line struct {
	Label, Text string
	Detail      bool   // the line elaborates on a preceding line
	Warning     bool   // the line describes a risk or an unusual privilege
	Unverified  bool   // the text is reported by a node, and is not signed
	Code        string // one of the codes below, or empty
}

// These codes classify lines for programs. They are documented at operator.LineCode.
const (
	LineUnknownKey = "unknown_key"
	LineRoutine    = "routine"
	LineQuote      = "quote"
)

// Explanation is the human-readable description of a ceremony.
type Explanation struct {
	Summary     string // one sentence
	Lines       []Line
	Requester   trust.Caller // zero if this kind of ceremony has no requester
	UnknownKeys []string     // fingerprints that should be pinned in the cluster file, but are not
}

// ExplainCeremony describes the ceremony request o. c is the ceremony's state as a node reports it, and
// recipients are the statements of the nodes that o names as recipients of shares or keys.
func ExplainCeremony(
	ctx context.Context, s *session.Session, c api.Ceremony, o *fsm.CeremonyRequest,
	recipients []*fsm.RecipientStatement,
) (_ Explanation, err error) {
	kind := kinds[o.Kind]
	x := &explainer{session: s, request: o, recipients: recipients}
	if kind.needsOperators {
		if x.operators, err = s.PinnedOperators(ctx); err != nil {
			return Explanation{}, err
		}
	}
	if kind.requester != nil {
		x.requester = s.Trust.LookupCaller(ctx, kind.requester(o).String())
	}
	x.explain(ctx, kind, c)
	return Explanation{
		Summary: kind.summaryOf(o, x.requester.Name), Lines: x.lines,
		Requester: x.requester, UnknownKeys: x.unknownKeys(kind),
	}, nil
}

// explainer collects the lines of a review.
type explainer struct {
	session    *session.Session
	request    *fsm.CeremonyRequest
	recipients []*fsm.RecipientStatement
	requester  trust.Caller
	operators  fsm.OperatorSet // the pinned operators; set only if kind.needsOperators is true
	lines      []Line
}

// add appends l, reducing its text to one line so that untrusted text cannot imitate further lines.
func (x *explainer) add(l Line) {
	l.Text = api.OneLine(l.Text)
	x.lines = append(x.lines, l)
}

// markLastIf sets the code of the most recently added line if when is true.
func (x *explainer) markLastIf(code string, when bool) {
	if when {
		x.lines[len(x.lines)-1].Code = code
	}
}

func (x *explainer) rowWithCode(code, label, text string) {
	x.add(Line{Label: label, Text: text, Code: code})
}

func (x *explainer) row(label, text string) { x.add(Line{Label: label, Text: text}) }
func (x *explainer) detail(label, text string) {
	x.add(Line{Label: label, Text: text, Detail: true})
}

func (x *explainer) unverified(label, text string) {
	x.add(Line{Label: label, Text: text, Unverified: true})
}

func (x *explainer) warn(text string) { x.add(Line{Label: "WARNING", Text: text, Warning: true}) }

func (x *explainer) warnUnverified(text string) {
	x.add(Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
}

// explain adds all lines of a ceremony's review. The terms to be signed come from the ceremony request itself,
// and the lines that come from c are marked as unverified.
func (x *explainer) explain(ctx context.Context, kind kind, c api.Ceremony) {
	o := x.request
	if o.Use != nil {
		x.rowWithCode(LineQuote, "request", kind.summaryOf(o, x.requester.Name))
	}
	x.rowWithCode(LineRoutine, "ceremony", o.Ceremony.String())
	x.row("kind", o.Kind.String()+": "+kind.purposeOf(o))
	x.markLastIf(LineRoutine, len(o.Files) == 0) // with share files, only this line reveals their outside origin
	if o.AcceptsOutage() {
		x.warn("this accepts an outage: a device may be erased although no other one serves its keys meanwhile")
	}
	x.warnOfLostDevices(o.Reason)
	if o.AllowsCollection() {
		x.warn("each operator who opens or approves this can fetch everybody's encrypted file over the port")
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
	x.rowWithCode(LineQuote, "reason", o.Reason)
	for _, stuck := range c.Waiting {
		x.unverified("waits for", stuck.Node+": "+stuck.Why)
	}
	x.rowWithCode(LineRoutine, "opened by", x.session.NodeName(o.Opener.Node))
	x.rowWithCode(LineRoutine, "expires", words.Time(time.UnixMilli(o.Expires)))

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
		x.row(what, fmt.Sprintf("%s, %s, key %s", x.session.NodeName(r.Node.Node), device,
			words.ShortID(r.Node.Fingerprint.String())))
	}
	x.explainHolders(o)
	for _, m := range x.session.UnacceptedMembersIn(o) {
		x.row("new member", describe.Member(m)+", not accepted yet")
	}

	if kind.terms != nil {
		kind.terms(x, ctx)
	}
	x.explainProgress(c)
}

// explainProgress shows the state, the approvals and the denials, as the node reports them.
func (x *explainer) explainProgress(c api.Ceremony) {
	x.unverified("state (unverified)", describe.CeremonyState(c)+" "+c.Detail)
	x.markLastIf(LineRoutine, true)
	if c.EndedAt != nil {
		x.unverified("ended (unverified)", words.Time(*c.EndedAt))
	}
	x.unverified("approvals (unverified)", fmt.Sprintf("%d of %d", len(c.Approvals), c.Needed))
	x.markLastIf(LineRoutine, true)
	for _, a := range c.Approvals {
		text := a.Name + " " + words.ShortID(a.Operator) + " " + words.Time(a.At)
		x.add(Line{Text: text, Detail: true, Unverified: true})
	}
	for _, d := range c.Denials {
		x.unverified("denied by (unverified)", strings.TrimSuffix(d.Name+": "+d.Reason, ": "))
		x.markLastIf(LineRoutine, true)
	}
}

// explainHolders shows the sharing that the ceremony or its follow-up reshare would create, and flags each holder
// that does not match the cluster file.
func (x *explainer) explainHolders(o *fsm.CeremonyRequest) {
	if o.Plan != nil {
		x.row("new epoch", fmt.Sprintf("%d, any %d of %s", o.Plan.Epoch, o.Plan.Threshold,
			words.Count(len(o.Plan.Holders), "holder")))
	}
	for i, count := range o.Files {
		x.row("share files at", fmt.Sprintf("%s: %d", x.session.NodeName(o.Plan.Dealers[i].Node), count))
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
			x.detail("without", x.session.NodeName(o.Successor.Replaced))
		}
	}
	for _, h := range wire.PlannedHolders(o) {
		note := ""
		if err := x.session.Trust.CheckHolder(h); err != nil {
			note = "  NOT AS IN YOUR CLUSTER FILE"
		}
		x.detail("holder", x.session.NodeName(h.Node)+" "+words.ShortID(h.Fingerprint.String())+note)
		x.markLastIf(LineUnknownKey, note != "")
	}
}

// unknownKeys returns the fingerprints in the ceremony request that the cluster file should vouch for, and does not.
func (x *explainer) unknownKeys(kind kind) []string {
	o := *x.request
	if kind.dropUnpinned != nil {
		kind.dropUnpinned(&o)
	}
	keys := wire.CollectFingerprints(reflect.ValueOf([]any{o, x.recipients}))
	// A requester with a Source is a client that a node has named. Cluster files do not pin clients.
	if kind.requester != nil && x.requester.Source == "" {
		keys = append(keys, x.requester.Fingerprint)
	}
	slices.Sort(keys)
	return filterUnknownKeys(slices.Compact(keys), x.session.Trust.File, x.session.UnacceptedMembersIn(x.request))
}

// filterUnknownKeys returns the fingerprints that belong to neither a pinned operator nor an accepted member.
// New members are added to a cluster file as a node lists them, so a member's presence in the file is not enough.
func filterUnknownKeys(keys []string, file *client.ClusterFile, unaccepted []api.Endpoint) []string {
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
