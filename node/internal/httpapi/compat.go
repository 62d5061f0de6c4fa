package httpapi

import (
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
)

// This file keeps the API compatible with "old programs": nodectl and the Go client up to release 0.5.0.

// renameTimeout is how long an old program has to finish renaming a token. It is the default lifetime of a plan.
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
		Code:    api.CodeUnsupported,
		Message: "release 0.5.0 and older ones cannot read a change of the policy that involves required auditing",
		Hint:    "upgrade nodectl to the release of the nodes; other HTTP clients must set their own User-Agent",
	}
}

// checkCanDecodeOpen is [request.checkCanDecodeProposal] for an encoded [fsm.CeremonyRequest].
func (r *request) checkCanDecodeOpen(encoded []byte) error {
	if open, err := fsm.ParseCeremonyRequest(encoded); err == nil {
		return r.checkCanDecodeProposal(open.Proposal)
	}
	return nil
}

// listedFingerprint returns the fingerprint under which a client appears in the response.
//
// A login retains its fingerprint when its binding changes. Release 0.4.0 assumes that the fingerprint is the hash
// of the current binding, so its "apply --diff" would miss the change, and its "export" would be invalid. An auditor
// with an old program therefore receives that hash, with which both commands also work in 0.5.0. An operator must
// receive the real fingerprint, because the plans of 0.5.0 require a login to have the same fingerprint before a
// step, after it, and in the step's ceremony.
func (r *request) listedFingerprint(c *fsm.Client) dkek.Fingerprint {
	if c.FirstLogin != nil && r.caller.Role == api.Auditor && r.isFromOldProgram() {
		return c.Login.Fingerprint()
	}
	return c.Fingerprint
}

// mayBeRenameByOldProgram reports whether adding a removed token looks like the second step of a rename by
// apply --prune of an old program: the same operator has recently removed it under another name. Such a program cannot
// set Revive, and a refusal would leave the client removed.
func (r *request) mayBeRenameByOldProgram(view *fsm.View, removed *fsm.RemovedClient, add *fsm.ClientAdd) bool {
	if !r.isFromOldProgram() || removed.Name == add.Name {
		return false
	}
	for record := range view.Audit(0) {
		// A restore records its removals in a node's name, at the index of the backup's last command.
		if record.Index == removed.Index && record.Action == "client remove" && record.Target == removed.Name {
			isRecent := view.Now(r.node.Now())-record.Time < renameTimeout.Milliseconds()
			return isRecent && record.Actor.Who == r.caller.Fingerprint
		}
	}
	return false
}
