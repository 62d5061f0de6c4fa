package review

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file explains the ceremonies that concern one key: an operation, a change of its rule or policy, an export
// and an import. Each explain method appends lines to the review that an approver reads before signing. A line may
// have a code for programs: LineRoutine if it adds nothing new, or LineUnknownKey if it names a caller's or
// approver's public key that cannot be identified.

// explainUse shows which key operation an approval would permit, and for which caller.
func (x *explainer) explainUse(use *fsm.KeyUse, requester trust.Caller) {
	// use comes either from a ceremony for a key operation (request.Use), or from a permit to delete a key. In the
	// first case, the review already shows these facts in its summary and input, so their lines are marked as routine.
	code := ""
	if x.request.Use != nil {
		code = LineRoutine
	}
	if coversAllVersions(use) {
		x.addRowWithCode(code, "key", fmt.Sprintf("%s, all versions up to %d", use.Name, use.Newest))
	} else {
		x.addRowWithCode(code, "key", use.Ref())
	}
	if use.Action.Verb() != fsm.Manage { // enabling and deleting are not bound to the key material
		x.addRowWithCode(code, "its fingerprint", use.Material.String())
	}
	x.addRowWithCode(code, "requested by", requester.String())
	x.setLastCodeIf(LineUnknownKey, isUnknownCaller(requester))
	if !use.Workload.IsZero() {
		x.addRow("only for workload", workloadText(use.Workload))
	}
	switch {
	case use.Action == fsm.ActionEnable:
		x.addRow("permits", "to enable it")
	case use.Ranges != "": // only a deletion has ranges
		x.addRow("permits", "to destroy ALL THESE VERSIONS for ever, "+deletionDelayText(use.After))
	case use.Action == fsm.ActionDelete:
		x.addRow("permits", "to destroy it for ever, "+deletionDelayText(use.After))
	case use.Input == nil:
		x.addRow("permits", fmt.Sprintf("to %s %s THAT THE CALLER CHOOSES, until it expires", use.Action,
			words.Count(use.Count, "input")))
	default:
		x.addRowWithCode(code, "permits", fmt.Sprintf("to %s this input, until it expires", use.Action))
		digestLabel, _ := DescribeInput(use)
		x.addRowWithCode(code, digestLabel, fmt.Sprintf("%x", use.Input.Digest))
		if use.Input.Scheme != "" {
			x.addRow("scheme", use.Input.Scheme+" "+use.Input.Hash)
		}
		if len(use.Input.Additional) > 0 {
			x.addRow("sha256 of the additional data", fmt.Sprintf("%x", use.Input.Additional))
		}
	}
}

// coversAllVersions reports whether u specifies neither a version number nor ranges of versions.
func coversAllVersions(u *fsm.KeyUse) bool { return u.N == 0 && u.Ranges == "" }

// isUnknownCaller reports whether the caller's key belongs to no known operator, node or client.
func isUnknownCaller(caller trust.Caller) bool { return caller.Role == "" }

// workloadText describes the workload of a login. The requester may have chosen parts of the subject, such as the name
// of a branch, so the subject comes last and is quoted in ASCII.
//
// w.ID is normally the hash (fsm.SubjectID) of the JWT's complete subject. w.Subject is a copy for display that may
// have been truncated or sanitised, so it is exact only if it has the same hash.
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
		return "after the deletion delay set in the cluster's policy"
	case wait < time.Minute:
		return "AT ONCE"
	}
	return "after " + words.Duration(wait)
}

// actionText describes a key operation as a verb phrase, such as "sign with release@1".
func actionText(u *fsm.KeyUse) string {
	key := u.Ref()
	if coversAllVersions(u) {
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
		return "compute a MAC"
	}
	return string(action)
}

// explainRule shows how a key's approval rule would change, and flags operators that differ from the pinned ones.
func (x *explainer) explainRule(context.Context) {
	req := x.request
	x.addRow("key", req.Change.Name)
	current := 0
	if req.Rule != nil {
		current = req.Rule.Approvals
	}
	if req.Change.Rule.Approvals == 0 {
		x.addRow("approvals needed", fmt.Sprintf("NONE (currently %d)", current))
		return
	}
	x.addRow("approvals needed", fmt.Sprintf("%d (currently %d)", req.Change.Rule.Approvals, current))
	for _, approver := range req.Change.Rule.Approvers {
		note := ""
		if pinned, ok := x.operators.Find(approver.Fingerprint()); !ok || pinned.Name != approver.Name {
			note = "  DOES NOT MATCH YOUR CLUSTER FILE"
		}
		x.addDetail("approver", approver.Name+" "+approver.Fingerprint().String()+note)
		x.setLastCodeIf(LineUnknownKey, note != "")
	}
	for _, c := range req.Change.Rule.Clients {
		x.addDetail("approver", c.Name+" "+c.Fingerprint().String()+"  not an operator: "+
			"confirm the fingerprint with its owner")
	}
	x.addRow("own requests", describe.SelfApproval(req.Change.Rule.ExcludesAsker))
}

// explainKeyPolicy shows how a key's permitted clients and its options would change.
func (x *explainer) explainKeyPolicy(ctx context.Context) {
	change := x.request.KeyPolicy
	before, after := change.Before, change.After
	x.addRow("key", change.Name)
	for _, option := range changedOptions(before.KeyOptions, after.KeyOptions) {
		x.addRow(option.name, fmt.Sprintf("%s (currently %s)", option.after, option.before))
	}
	switch {
	case slices.Equal(before.Clients, after.Clients):
		return
	case len(after.Clients) == 0:
		x.addRow("who may use it",
			"EVERY OPERATOR, EVERY NODE AND EVERY CLIENT WITH PERMISSION (currently only specific clients)")
		return
	case len(before.Clients) == 0:
		x.addRow("who may use it", "only the clients below (currently everybody with permission)")
	default:
		x.addRow("who may use it", "only specific clients")
	}
	for _, client := range after.Clients {
		who := x.session.Trust.LookupCaller(ctx, client.String())
		if slices.Contains(before.Clients, client) {
			x.addDetail("stays", who.String())
		} else {
			x.add(Line{Label: "ADDED", Text: who.String() + "  confirm the fingerprint with its owner",
				Detail: true, Code: LineAdded})
		}
		x.setLastCodeIf(LineUnknownKey, isUnknownCaller(who))
	}
	for _, client := range before.Clients {
		if !slices.Contains(after.Clients, client) {
			who := x.session.Trust.LookupCaller(ctx, client.String())
			x.add(Line{Label: "removed", Text: who.String(), Detail: true, Code: LineRemoved})
			x.setLastCodeIf(LineUnknownKey, isUnknownCaller(who))
		}
	}
}

// An optionChange holds the name of a key's option, and the texts of its old and new values.
type optionChange struct{ name, before, after string }

// changedOptions returns the options that differ between before and after, sorted by name.
func changedOptions(before, after fsm.KeyOptions) (changes []optionChange) {
	old, next := api.KeyOptions(before).Texts(), api.KeyOptions(after).Texts()
	for _, name := range slices.Sorted(maps.Keys(next)) {
		if old[name] != next[name] {
			changes = append(changes, optionChange{name, old[name], next[name]})
		}
	}
	return changes
}

// explainExport shows which wrapped key would leave the cluster, and who may fetch it.
func (x *explainer) explainExport(ctx context.Context) {
	export := x.request.Export
	x.addRow("key", fmt.Sprintf("%s@%d, %s", export.Name, export.N, export.Type))
	x.addUnverified("its state (unverified)", stateOfVersion(ctx, x.session, export))
	if !export.Type.Symmetric() {
		x.addRow("what it signs", "its own certificate request in the exported file, even if the key is disabled, "+
			"pending deletion or not a signing key")
	}
	x.addRow("what is exported", "its wrapped key: anybody who also has the DKEK then has the key")
	who, code := describeFetcher(ctx, x.session, export)
	x.addRowWithCode(code, "who fetches it", who)
}

// stateOfVersion queries a node for the state of the version to export. A failure is described in the result.
func stateOfVersion(ctx context.Context, s *session.Session, export *fsm.KeyExport) string {
	key, err := s.Client.KeyShow(s.WithTrace(ctx), api.KeyQuery{Key: export.Name})
	if err != nil {
		return "not known: " + err.Error()
	}
	for _, v := range key.Versions {
		if uint64(v.Number) == export.N {
			return describe.VersionState(v)
		}
	}
	return "not known: the node shows no such version"
}

// describeFetcher identifies the only caller that may fetch the exported file: a pinned operator, or the program
// that embeds a member node. code is LineUnknownKey if the cluster file shows that the caller is neither.
func describeFetcher(ctx context.Context, s *session.Session, export *fsm.KeyExport) (who, code string) {
	fingerprint := export.To.String()
	operators, err := s.PinnedOperators(ctx)
	if err != nil {
		return "only the owner of the key " + fingerprint, "" // without pinned operators, the owner cannot be named
	}
	if operator, ok := operators.Find(export.To); ok {
		return "operator " + operator.Name + " alone, " + fingerprint, ""
	}
	for _, m := range s.Trust.File.Cluster.Members {
		if m.Fingerprint == fingerprint {
			return "only the program that embeds node " + m.Name + ", " + fingerprint, ""
		}
	}
	return "NOBODY IN YOUR CLUSTER FILE, " + fingerprint, LineUnknownKey
}

// explainImport shows which keys would be imported, and who sees them unencrypted.
func (x *explainer) explainImport(ctx context.Context) {
	terms, recipient := x.request.Import, x.recipients[0] // an import has exactly one recipient
	label, identity := "who sees them", "SHA-256 of its public key"
	hostGetsDKEK := releasesShares(x.request)
	if hostGetsDKEK {
		label = "WARNING"
	}
	if terms.Type.Symmetric() {
		identity = "identified as"
	}
	x.add(Line{Label: label, Text: DescribeImportExposure(x.session, x.request, recipient), Warning: hostGetsDKEK})
	x.addRow("key", fmt.Sprintf("%s, %s", terms.Name, terms.Type))
	for _, k := range terms.Keys {
		x.addDetail(fmt.Sprintf("version %d", k.Version), identity+" "+k.Source.String())
	}
	// A generic type has no constant-time implementation in software, so few devices may support it.
	if keytype.ByName(terms.Type).Generic {
		status, _ := x.session.Client.ClusterStatus(x.session.WithTrace(ctx)) // a warning must not make the review fail
		if text := safety.SoleDeviceWarning(&status, recipient.Node.Node.String(), string(terms.Type)); text != "" {
			x.warnUnverified(text)
		}
	}
	if terms.Usage != 0 {
		x.addRow("usage", terms.Usage.String())
	}
	for _, l := range terms.Labels {
		x.addRow("label", l.Key+"="+l.Value)
	}
	for _, client := range terms.Policy.Clients {
		x.addRow("only for", client.String())
	}
	for _, option := range changedOptions(fsm.KeyOptions{}, terms.Policy.KeyOptions) {
		x.addRow(option.name, option.after)
	}
	if terms.Legacy {
		x.addRow("legacy", "weak types, SHA-1 and MD5 are permitted")
	}
	by := x.requester
	x.addRow("who knows the keys",
		by.Name+" "+words.ShortID(by.Fingerprint)+
			", and anyone else with the key files: approval rules do not apply to those copies")
}

// releasesShares reports whether an import sends shares to its recipient. Source is the sharing that supplies them.
func releasesShares(req *fsm.CeremonyRequest) bool { return req.Source != fsm.SharingRef{} }

// DescribeInput returns a label for the digest in u.Input, and the name of the hash that computes this digest
// from an input file.
func DescribeInput(u *fsm.KeyUse) (label, hash string) {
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
func DescribeImportExposure(s *session.Session, req *fsm.CeremonyRequest, to *fsm.RecipientStatement) string {
	name := s.NodeName(to.Node.Node)
	if !releasesShares(req) {
		return "the keys are sent to " + name + ", whose software device wraps them; no DKEK share is released"
	}
	return "the keys are sent to " + name +
		", whose host reconstructs the DKEK in memory to wrap them: if that host is compromised, every key is exposed"
}
