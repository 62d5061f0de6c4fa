package httpapi

import (
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file keeps the API compatible with "old programs": nodectl and the Go client up to release 0.5.0.

// renameTimeout is the longest time between the two steps in which an old program renames a client token (see
// [request.mayBeRenameByOldProgram]). It equals the default lifetime of a plan.
const renameTimeout = 24 * time.Hour

// isFromOldProgram reports whether the request may be from nodectl or the Go client of release 0.5.0 or earlier, which
// send Go's default user agent. Releases 0.4.0 and 0.5.0 send the same requests, so a node cannot tell them apart.
func (r *request) isFromOldProgram() bool {
	return strings.HasPrefix(r.http.UserAgent(), "Go-http-client/")
}

// checkCanDecodeProposal returns an error if the request is from an old program and the proposal sets, retains or
// ends required auditing. The program would report such a proposal as malformed or forged. p may be nil.
func (r *request) checkCanDecodeProposal(p *fsm.Proposal) error {
	mentionsAudit := p != nil && (p.Policy.RequireAudit || p.EndsRequireAudit)
	if !mentionsAudit || !r.isFromOldProgram() {
		return nil
	}
	return &api.Error{
		Code: api.CodeUnsupported,
		Message: "this client is too old: " +
			"releases up to 0.5.0 cannot read a policy change that involves required auditing",
		Hint: "upgrade nodectl to the release of the nodes; other HTTP clients must set their own User-Agent",
	}
}

// checkCanDecodeCeremony is [request.checkCanDecodeProposal] for an encoded [fsm.CeremonyRequest].
func (r *request) checkCanDecodeCeremony(encoded []byte) error {
	if open, err := fsm.ParseCeremonyRequest(encoded); err == nil {
		return r.checkCanDecodeProposal(open.Proposal)
	}
	return nil
}

// listedFingerprint returns the fingerprint under which a client appears in the response.
//
// A login's fingerprint is the hash of its first binding, the settings that determine which JWTs it accepts. If
// the binding changes, the fingerprint stays the same, and c.FirstLogin is set. Old programs disagree about such
// a login:
//
//   - Release 0.4.0 expects the hash of the current binding. Otherwise its "apply --diff" misses the change, and
//     its "export" is invalid. Both commands also work with that hash in 0.5.0, so an auditor receives it.
//   - The plans of release 0.5.0 require the same fingerprint before a step, after it, and in the step's ceremony.
//     An operator, who can run plans, therefore receives the real fingerprint.
func (r *request) listedFingerprint(c *fsm.Client) dkek.Fingerprint {
	if c.FirstLogin != nil && r.caller.Role == api.Auditor && r.isFromOldProgram() {
		return c.Login.Fingerprint()
	}
	return c.Fingerprint
}

// mayBeRenameByOldProgram reports whether the calling operator uses an old program, and has recently removed the
// token in add under another name.
//
// That is how "apply --prune" renames a client: it removes the token and adds it again. Adding a removed token
// normally requires [api.ClientAddRequest.Revive], which an old program cannot set, so a refusal would leave the
// client removed.
func (r *request) mayBeRenameByOldProgram(view *fsm.View, removed *fsm.RemovedClient, add *fsm.ClientAdd) bool {
	if !r.isFromOldProgram() || removed.Name == add.Name {
		return false
	}
	for record := range view.Audit(0) {
		// The index alone is ambiguous: a restore records its own removals at the index of the backup's last
		// command. Their actor is a node, so they never count as a rename.
		if record.Index == removed.Index && record.Action == "client remove" && record.Target == removed.Name {
			isRecent := r.node.CurrentLogTime(view)-record.Time < renameTimeout.Milliseconds()
			return isRecent && record.Actor.Who == r.caller.Fingerprint
		}
	}
	return false
}
