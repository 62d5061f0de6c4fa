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
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// Line is one line of an explanation.
type Line struct {
	Label, Text string
	Detail      bool   // the line elaborates on a preceding line
	Warning     bool   // the line describes a risk or an unusual privilege
	Unverified  bool   // the text is reported by a node, and is not signed
	Code        string // one of the codes below, or empty

	newMember string // on the line of a new member, the text without its advice; see [Shorten]
	steps     string // on the line of a risk, the steps that have it, unless each is the only one of its kind
}

// These codes classify lines for programs that display a review.
const (
	LineUnknownKey = "unknown_key" // names a key that is not in the cluster file, or differs from it
	LineRoutine    = "routine"     // is repeated elsewhere in the review, or cannot be checked
	LineQuote      = "quote"       // repeats the summary, with text that the requester chose
	LineAdded      = "added"       // names an entry that the ceremony adds to a list
	LineRemoved    = "removed"     // names an entry that the ceremony removes from a list
)

// Explanation is the human-readable description of a ceremony.
type Explanation struct {
	Summary     string // one sentence
	Lines       []Line
	Requester   trust.Caller // zero if this kind of ceremony has no requester
	UnknownKeys []string     // fingerprints that should be pinned in the cluster file, but are not
}

// ExplainCeremony describes the ceremony request req. reported is the ceremony's state according to a node, and
// recipients are the statements of the nodes that req names as recipients of shares or keys.
func ExplainCeremony(
	ctx context.Context, s *session.Session, reported api.Ceremony, req *fsm.CeremonyRequest,
	recipients []*fsm.RecipientStatement,
) (_ Explanation, err error) {
	kind := kinds[req.Kind]
	x := &explainer{session: s, request: req, recipients: recipients}
	if kind.needsOperators {
		if x.operators, err = s.PinnedOperators(ctx); err != nil {
			return Explanation{}, err
		}
	}
	if kind.requester != nil {
		x.requester = s.Trust.LookupCaller(ctx, kind.requester(req).String())
	}
	x.explain(ctx, kind, reported)
	return Explanation{
		Summary: kind.summaryOf(req, x.requester.Name), Lines: x.lines,
		Requester: x.requester, UnknownKeys: x.unknownKeys(kind),
	}, nil
}

// explainer collects the lines of a review.
type explainer struct {
	session    *session.Session
	request    *fsm.CeremonyRequest
	recipients []*fsm.RecipientStatement
	requester  trust.Caller
	operators  fsm.OperatorSet // the pinned operators; set only if kindSpec.needsOperators is true
	lines      []Line
}

// add appends l, reducing its text to one line so that untrusted text cannot imitate further lines.
func (x *explainer) add(l Line) {
	l.Text = api.OneLine(l.Text)
	x.lines = append(x.lines, l)
}

// setLastCodeIf sets the code of the most recently added line if condition is true.
func (x *explainer) setLastCodeIf(code string, condition bool) {
	if condition {
		x.lines[len(x.lines)-1].Code = code
	}
}

func (x *explainer) addRowWithCode(code, label, text string) {
	x.add(Line{Label: label, Text: text, Code: code})
}

func (x *explainer) addRow(label, text string) { x.add(Line{Label: label, Text: text}) }
func (x *explainer) addDetail(label, text string) {
	x.add(Line{Label: label, Text: text, Detail: true})
}

// addChanges adds a detail for each entry that is in only one of the lists.
func (x *explainer) addChanges(before, after []string) {
	for _, entry := range after {
		if !slices.Contains(before, entry) {
			x.add(Line{Label: "+ added", Text: entry, Detail: true, Code: LineAdded})
		}
	}
	for _, entry := range before {
		if !slices.Contains(after, entry) {
			x.add(Line{Label: "- removed", Text: entry, Detail: true, Code: LineRemoved})
		}
	}
}

func (x *explainer) addUnverified(label, text string) {
	x.add(Line{Label: label, Text: text, Unverified: true})
}

func (x *explainer) warn(text string) { x.add(Line{Label: "WARNING", Text: text, Warning: true}) }

func (x *explainer) warnUnverified(text string) {
	x.add(Line{Label: "WARNING", Text: text, Warning: true, Unverified: true})
}

// explain adds all lines of a ceremony's review. The terms to be signed come from the ceremony request itself,
// and the lines that come from reported are marked as unverified.
func (x *explainer) explain(ctx context.Context, kind kindSpec, reported api.Ceremony) {
	req := x.request
	// Use is set if the ceremony approves an operation with a key.
	if req.Use != nil {
		x.addRowWithCode(LineQuote, "request", kind.summaryOf(req, x.requester.Name))
	}
	x.addRowWithCode(LineRoutine, "ceremony", req.Ceremony.String())
	x.addRow("kind", req.Kind.String()+": "+kind.purposeOf(req))
	// The "kind" line is routine, except when the DKEK (device key encryption key) is read from share files that
	// people keep outside the cluster (req.Files). The line then reveals that origin to the approver.
	x.setLastCodeIf(LineRoutine, len(req.Files) == 0)
	if req.AcceptsOutage() {
		x.warn("this ceremony accepts an outage: a device may be erased even if no other device can serve its keys. " +
			"Those keys are then unusable until they are loaded again")
	}
	x.warnOfLostDevices(req.NotLostSerials())
	if req.AllowsCollection() {
		x.warn("any operator who opens or approves this ceremony can download everybody's encrypted file; " +
			"decrypting a file still requires its owner's escrow key")
	}
	if kind.explainEffects != nil {
		kind.explainEffects(x, ctx)
	}
	for _, warning := range reported.Warnings {
		x.warnUnverified(warning + " (as the node reports)")
	}

	if req.Purpose != "" {
		x.addRow("purpose", req.Purpose)
	}
	if req.Step != (fsm.StepRef{}) {
		x.addRow("plan", fmt.Sprintf("step %d of %s", req.Step.Number, req.Step.Plan))
	}
	x.addRowWithCode(LineQuote, "reason", req.Reason)
	for _, stuck := range reported.Waiting {
		x.addUnverified("waits for", stuck.Node+": "+stuck.Why)
	}
	x.addRowWithCode(LineRoutine, "opened by", x.session.NodeName(req.Opener.Node))
	x.addRowWithCode(LineRoutine, "expires", words.Time(time.UnixMilli(req.Expires)))

	x.explainRecipients(req)
	x.explainHolders(req)
	x.explainSuccessorChecks(ctx)
	for _, m := range x.session.UnacceptedMembersIn(req) {
		x.addRow("new member", describe.Member(m)+", not accepted yet")
	}

	if kind.explainTerms != nil {
		kind.explainTerms(x, ctx)
	}
	x.explainProgress(reported)
}

// explainRecipients shows the nodes that would receive shares or imported keys. If the ceremony uses or replaces an
// existing sharing (req.Source), it shows that first. A sharing is one division of the DKEK into shares, and is
// numbered by its epoch.
func (x *explainer) explainRecipients(req *fsm.CeremonyRequest) {
	hasSource := req.Source.Epoch > 0
	if hasSource {
		label := "shares of epoch"
		if len(req.Files) > 0 {
			label = "instead of epoch"
		}
		x.addRow(label, fmt.Sprintf("%d (KCV %s)", req.Source.Epoch, req.Source.KCV))
	}
	for _, r := range x.recipients {
		device := "device " + r.DeviceKind + " " + r.DeviceSerial
		if r.DeviceKind == fsm.NoDevice {
			device = "no device, so it cannot verify the shares"
		}
		if req.Rewrap != nil || r.DeviceKind == devicekind.Host {
			device = "in the memory of its host"
		}
		label := "shares go to"
		if req.Import != nil && !hasSource { // a software device wraps the keys, which requires no shares
			label = "keys go to"
		}
		x.addRow(label, fmt.Sprintf("%s, %s, key %s", x.session.NodeName(r.Node.Node), device,
			words.ShortID(r.Node.Fingerprint.String())))
	}
}

// explainSuccessorChecks names the holders that would check the shares of a follow-up reshare in memory. That reshare
// has no review of its own.
func (x *explainer) explainSuccessorChecks(ctx context.Context) {
	if x.request.Successor == nil {
		return
	}
	status, err := x.session.Client.ClusterStatus(x.session.WithTrace(ctx))
	if err != nil {
		x.warnUnverified("cannot determine which holders combine the new shares in memory: " + err.Error())
	}
	for _, m := range status.Members {
		isHolder := slices.ContainsFunc(x.request.Successor.Holders, func(h dkek.Holder) bool {
			return h.Node.String() == m.ID
		})
		if isHolder && m.MemberSettings != nil && m.MemberSettings.ScratchInMemory {
			x.addUnverified("no spare", "the new shares are combined in the memory of "+m.Name+" (scratch: memory)")
		}
	}
}

// explainProgress shows the state, the approvals and the denials, as the node reports them.
func (x *explainer) explainProgress(reported api.Ceremony) {
	addRoutine := func(label, text string) {
		x.add(Line{Label: label, Text: text, Unverified: true, Code: LineRoutine})
	}
	addRoutine("state (unverified)", describe.CeremonyState(reported)+" "+describe.CeremonyDetail(reported))
	if reported.EndedAt != nil {
		x.addUnverified("ended (unverified)", words.Time(*reported.EndedAt))
	}
	addRoutine("approvals (unverified)", fmt.Sprintf("%d of %d", len(reported.Approvals), reported.Needed))
	for _, a := range reported.Approvals {
		text := a.Name + " " + words.ShortID(a.Operator) + " " + words.Time(a.At)
		x.add(Line{Text: text, Detail: true, Unverified: true})
	}
	for _, d := range reported.Denials {
		addRoutine("denied by (unverified)", strings.TrimSuffix(d.Name+": "+d.Reason, ": "))
	}
}

// explainHolders shows the sharing that the ceremony or its follow-up reshare would create, and flags each holder
// that does not match the cluster file.
//
// req.Plan is the dealing plan, which specifies the new sharing. It is unrelated to the plans of [ExplainPlan].
// req.Files[i] is the number of share files that the node req.Plan.Dealers[i] reads.
func (x *explainer) explainHolders(req *fsm.CeremonyRequest) {
	if req.Plan != nil {
		x.addRow("new epoch", fmt.Sprintf("%d, any %d of %s", req.Plan.Epoch, req.Plan.Threshold,
			words.Count(len(req.Plan.Holders), "holder")))
	}
	for i, count := range req.Files {
		x.addRow("share files at", fmt.Sprintf("%s: %d", x.session.NodeName(req.Plan.Dealers[i].Node), count))
	}
	if len(req.Files) > 0 {
		if req.Plan.KCV != (dkek.KCV{}) {
			x.addRow("expected KCV", req.Plan.KCV.String())
		} else {
			x.addRow("expected KCV", "not specified: compare the key check value yourself afterwards")
		}
		x.addRow("new origin", fmt.Sprintf("%s: the cluster cannot know who has seen the DKEK",
			req.Plan.Origin))
	}
	if req.Successor != nil { // a reshare that is approved together with this provision
		x.addRow("then a reshare",
			fmt.Sprintf("any %d of %s, no further approval", req.Successor.Threshold,
				words.Count(len(req.Successor.Holders), "holder")))
		if req.Successor.Replaced != (dkek.NodeID{}) {
			x.addDetail("without", x.session.NodeName(req.Successor.Replaced))
		}
	}
	for _, h := range wire.PlannedHolders(req) {
		note := ""
		if err := x.session.Trust.CheckHolder(h); err != nil {
			note = "  DOES NOT MATCH YOUR CLUSTER FILE"
		}
		x.addDetail("holder", x.session.NodeName(h.Node)+" "+words.ShortID(h.Fingerprint.String())+note)
		x.setLastCodeIf(LineUnknownKey, note != "")
	}
}

// unknownKeys returns the fingerprints in the ceremony request that the cluster file should vouch for, and does not.
func (x *explainer) unknownKeys(kind kindSpec) []string {
	req := *x.request
	if kind.dropUnpinned != nil {
		kind.dropUnpinned(&req) // removes the fingerprints that no cluster file pins, such as those of clients
	}
	keys := wire.CollectFingerprints(reflect.ValueOf([]any{req, x.recipients}))
	// A requester that is a client is exempt too. Only a node can identify a client, and requester.Source is then
	// the name of that node.
	requesterIsClient := x.requester.Source != ""
	if kind.requester != nil && !requesterIsClient {
		keys = append(keys, x.requester.Fingerprint)
	}
	slices.Sort(keys)
	return filterUnknownKeys(slices.Compact(keys), x.session.Trust.File, x.session.UnacceptedMembersIn(x.request))
}

// filterUnknownKeys returns the fingerprints that belong to neither a pinned operator nor an accepted member.
// A new member is added to the cluster file as soon as a node lists it, but is unaccepted until the operator has
// confirmed it. A member's presence in the file is therefore not enough.
func filterUnknownKeys(keys []string, file *client.ClusterFile, unaccepted []api.Endpoint) []string {
	if file == nil {
		return keys
	}
	return slices.DeleteFunc(slices.Clone(keys), func(key string) bool {
		hasKey := func(operator api.OperatorKey) bool { return fsm.FingerprintOf(operator.Public).String() == key }
		if file.Operators != nil && slices.ContainsFunc(file.Operators.Operators, hasKey) {
			return true
		}
		isNew := slices.ContainsFunc(unaccepted, func(m api.Endpoint) bool { return m.Fingerprint == key })
		return slices.Contains(file.Fingerprints(), key) && !isNew
	})
}
