package review

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/safety"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// explainUse shows which key operation an approval would permit, and for which caller.
func (x *explainer) explainUse(u *fsm.KeyUse, by trust.Caller) {
	code := ""
	if x.request.Use != nil { // the summary and the input repeat these lines
		code = LineRoutine
	}
	if u.N == 0 && u.Ranges == "" {
		x.rowWithCode(code, "key", fmt.Sprintf("%s, all versions up to %d", u.Name, u.Newest))
	} else {
		x.rowWithCode(code, "key", u.Ref())
	}
	if u.Action.Verb() != fsm.Manage {
		x.rowWithCode(code, "its fingerprint", u.Material.String())
	}
	x.rowWithCode(code, "asked for by", by.String())
	x.markLastIf(LineUnknownKey, by.Role == "")
	if !u.Workload.IsZero() {
		x.row("only for workload", workloadText(u.Workload))
	}
	switch {
	case u.Action == fsm.ActionEnable:
		x.row("permits", "to enable it")
	case u.Ranges != "": // only a deletion has ranges
		x.row("permits", "to destroy ALL THESE VERSIONS for ever, "+deletionDelayText(u.After))
	case u.Action == fsm.ActionDelete:
		x.row("permits", "to destroy it for ever, "+deletionDelayText(u.After))
	case u.Input == nil:
		x.row("permits", fmt.Sprintf("to %s %s THAT THE CALLER CHOOSES, until it expires", u.Action,
			words.Count(u.Count, "input")))
	default:
		x.rowWithCode(code, "permits", fmt.Sprintf("to %s this input, until it expires", u.Action))
		what, _ := DescribeInput(u)
		x.rowWithCode(code, what, fmt.Sprintf("%x", u.Input.Digest))
		if u.Input.Scheme != "" {
			x.rowWithCode(code, "scheme", u.Input.Scheme+" "+u.Input.Hash)
		}
		if len(u.Input.Additional) > 0 {
			x.row("sha256 of the additional data", fmt.Sprintf("%x", u.Input.Additional))
		}
	}
}

// workloadText describes the workload of a login. The requester may have chosen parts of the subject, such as the name
// of a branch, so the subject comes last and is quoted in ASCII.
func workloadText(w fsm.Workload) string {
	switch {
	case w.ID == fsm.SubjectID(""):
		return "any program that embeds a node and calls as this login, without a JWT"
	case w.ID == fsm.SubjectID(w.Subject):
		return fmt.Sprintf("with the JWT subject %+q", w.Subject)
	case w.Subject == "":
		return fmt.Sprintf("%v, one session of a JWT without a subject", w.ID)
	}
	return fmt.Sprintf("%v, whose JWT subject may be TRUNCATED OR ALTERED here: %+q", w.ID, w.Subject)
}

func deletionDelayText(milliseconds int64) string {
	wait := time.Duration(milliseconds) * time.Millisecond
	switch {
	case wait == 0:
		return "after the wait of the cluster's policy"
	case wait < time.Minute:
		return "AT ONCE"
	}
	return "after " + words.Duration(wait)
}

// actionText describes a key operation as a verb phrase, such as "sign with release@1".
func actionText(u *fsm.KeyUse) string {
	key := u.Ref()
	if u.N == 0 && u.Ranges == "" {
		key = "all versions of " + u.Name
	}
	verb := verbOf(u.Action)
	switch {
	case u.Action.Verb() == fsm.Manage:
		return verb + " " + key
	case u.Input == nil:
		return fmt.Sprintf("%s with %s, for %s of its own choice", verb, key, words.Count(u.Count, "input"))
	}
	return verb + " with " + key
}

func verbOf(action fsm.KeyAction) string {
	if action == fsm.ActionMAC {
		return "make a MAC"
	}
	return string(action)
}

// explainRule shows how a key's approval rule would change, and flags operators that differ from the pinned ones.
func (x *explainer) explainRule(context.Context) {
	o := x.request
	x.row("key", o.Change.Name)
	current := 0
	if o.Rule != nil {
		current = o.Rule.Approvals
	}
	if o.Change.Rule.Approvals == 0 {
		x.row("approvals needed", fmt.Sprintf("NONE from then on, now %d", current))
		return
	}
	x.row("approvals needed", fmt.Sprintf("%d from then on, now %d", o.Change.Rule.Approvals, current))
	for _, approver := range o.Change.Rule.Approvers {
		note := ""
		if pinned, ok := x.operators.Find(approver.Fingerprint()); !ok || pinned.Name != approver.Name {
			note = "  NOT AS IN YOUR CLUSTER FILE"
		}
		x.detail("approver", approver.Name+" "+approver.Fingerprint().String()+note)
		x.markLastIf(LineUnknownKey, note != "")
	}
	for _, c := range o.Change.Rule.Clients {
		x.detail("approver", c.Name+" "+c.Fingerprint().String()+"  no operator: "+
			"compare the fingerprint with its owner")
	}
	x.row("own requests", describe.SelfApproval(o.Change.Rule.ExcludesAsker))
}

// explainKeyPolicy shows how a key's permitted clients and its required number of copies would change.
func (x *explainer) explainKeyPolicy(ctx context.Context) {
	change := x.request.KeyPolicy
	before, after := change.Before, change.After
	x.row("key", change.Name)
	if before.Copies != after.Copies {
		x.row("copies", fmt.Sprintf("%s from then on, now %s", copiesText(after), copiesText(before)))
	}
	switch {
	case slices.Equal(before.Clients, after.Clients):
		return
	case len(after.Clients) == 0:
		x.row("who may use it",
			"EVERY OPERATOR, EVERY NODE AND EVERY CLIENT WITH THE RIGHT; now only its named clients")
		return
	case len(before.Clients) == 0:
		x.row("who may use it", "only these; now everybody with the right")
	default:
		x.row("who may use it", "only its named clients")
	}
	for _, client := range after.Clients {
		who := x.session.Trust.LookupCaller(ctx, client.String())
		if slices.Contains(before.Clients, client) {
			x.detail("stays", who.String())
		} else {
			x.detail("ADDED", who.String()+"  compare the fingerprint with its owner")
		}
		x.markLastIf(LineUnknownKey, who.Role == "")
	}
	for _, client := range before.Clients {
		if !slices.Contains(after.Clients, client) {
			who := x.session.Trust.LookupCaller(ctx, client.String())
			x.detail("removed", who.String())
			x.markLastIf(LineUnknownKey, who.Role == "")
		}
	}
}

func copiesText(p fsm.KeyPolicy) string {
	if p.Copies == 0 {
		return "as the cluster's policy says"
	}
	return strconv.Itoa(p.Copies)
}

// explainExport shows which wrapped key would leave the cluster, and who may fetch it.
func (x *explainer) explainExport(ctx context.Context) {
	e := x.request.Export
	x.row("key", fmt.Sprintf("%s@%d, %s", e.Name, e.N, e.Type))
	x.unverified("its state (unverified)", stateOfVersion(ctx, x.session, e))
	if !e.Type.Symmetric() {
		x.row("what it signs", "a request for itself in the file, even if it is disabled, "+
			"to be deleted or not for signing")
	}
	x.row("what leaves", "its wrapped key: anybody who also has the DKEK then has the key")
	who, code := describeFetcher(ctx, x.session, e)
	x.rowWithCode(code, "who fetches it", who)
}

// stateOfVersion queries a node for the state of the version to export. A failure is described in the result.
func stateOfVersion(ctx context.Context, s *session.Session, e *fsm.KeyExport) string {
	key, err := s.Client.KeyShow(s.WithTrace(ctx), api.KeyQuery{Key: e.Name})
	if err != nil {
		return "not known: " + err.Error()
	}
	for _, v := range key.Versions {
		if uint64(v.Number) == e.N {
			return describe.VersionState(v)
		}
	}
	return "not known: the node shows no such version"
}

// describeFetcher identifies the only caller that may fetch the exported file: a pinned operator, or the program
// that embeds a member node. code is LineUnknownKey if the cluster file shows that the caller is neither.
func describeFetcher(ctx context.Context, s *session.Session, e *fsm.KeyExport) (who, code string) {
	to := e.To.String()
	set, err := s.PinnedOperators(ctx)
	if err != nil {
		return "the key " + to + " alone", "" // without pinned operators, the key's owner cannot be named
	}
	if operator, ok := set.Find(e.To); ok {
		return "operator " + operator.Name + " alone, " + to, ""
	}
	for _, m := range s.Trust.File.Cluster.Members {
		if m.Fingerprint == to {
			return "the program of node " + m.Name + " alone, " + to, ""
		}
	}
	return "NOBODY IN YOUR CLUSTER FILE, " + to, LineUnknownKey
}

// explainImport shows which keys would be imported, and who sees them unencrypted.
func (x *explainer) explainImport(ctx context.Context) {
	o, to := x.request, x.recipients[0]
	i := o.Import
	label, identity := "who sees them", "SHA-256 of its public key"
	hostGetsDKEK := o.Source != fsm.SharingRef{}
	if hostGetsDKEK {
		label = "WARNING"
	}
	if i.Type.Symmetric() {
		identity = "identified as"
	}
	x.add(Line{Label: label, Text: DescribeImportExposure(x.session, o, to), Warning: hostGetsDKEK})
	x.row("key", fmt.Sprintf("%s, %s", i.Name, i.Type))
	for _, k := range i.Keys {
		x.detail(fmt.Sprintf("version %d", k.Version), identity+" "+k.Source.String())
	}
	if keytype.ByName(i.Type).Generic {
		st, _ := x.session.Client.ClusterStatus(x.session.WithTrace(ctx)) // a warning must not make the review fail
		if text := safety.SoleDeviceWarning(&st, to.Node.Node.String(), string(i.Type)); text != "" {
			x.warnUnverified(text)
		}
	}
	if i.Usage != 0 {
		x.row("usage", i.Usage.String())
	}
	for _, l := range i.Labels {
		x.row("label", l.Key+"="+l.Value)
	}
	for _, client := range i.Policy.Clients {
		x.row("only for", client.String())
	}
	if i.Policy.Copies != 0 {
		x.row("copies", strconv.Itoa(i.Policy.Copies))
	}
	if i.Legacy {
		x.row("legacy", "weak types, SHA-1 and MD5 are permitted")
	}
	by := x.requester
	x.row("who knows the keys",
		by.Name+" "+words.ShortID(by.Fingerprint)+", and whoever else has their files: no rule binds them")
}

// DescribeInput returns a label for the digest in u.Input, and the name of the hash that computes this digest
// from an input file.
func DescribeInput(u *fsm.KeyUse) (what, hash string) {
	switch {
	case u.Action == fsm.ActionSign && u.Input.Hash != "":
		return u.Input.Hash + " digest", u.Input.Hash
	case u.Action == fsm.ActionDecrypt:
		return "sha256 of the ciphertext", api.SHA256
	case u.Action == fsm.ActionDerive:
		return "sha256 of the peer's key", api.SHA256
	}
	return "sha256 of the message", api.SHA256
}

// DescribeImportExposure describes which host receives the imported keys unencrypted, and whether that host also
// reconstructs the DKEK to wrap them.
func DescribeImportExposure(s *session.Session, o *fsm.CeremonyRequest, to *fsm.RecipientStatement) string {
	name := s.NodeName(to.Node.Node)
	if o.Source == (fsm.SharingRef{}) {
		return "the keys go to " + name + ", whose software device wraps them; no share moves"
	}
	return "the keys go to " + name +
		", whose host puts the DKEK together in its memory to wrap them: if that host is corrupt, it has every key"
}
