package fsm

import (
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
)

// workloadsSince is the first command version in which commands and requests for approval can name a
// [Workload].
const workloadsSince = 13

// Workload identifies one of the programs that share a login.
//
// A login is a single client, but it can admit many programs, such as the CI jobs of every repository
// of one owner. If one of them obtains approval for a key operation, the others must not be able to
// use that approval. Commands and requests for approval therefore carry the caller's workload. The
// state machine relies on the member that verified the caller's session to report it correctly.
//
// The zero value means that the caller is not a login, or that the command version was below
// [workloadsSince].
type Workload struct {
	// ID identifies the workload. An approval is matched to a workload by ID alone.
	//
	// It is normally the [SubjectID] of the JWT's complete subject. If that subject is missing or
	// ambiguous, ID is unique to one session. Stored requests can have SubjectID(""), for a host program
	// that called its embedded node as a login, without a JWT.
	ID dkek.Hash `cbor:"1,keyasint"`
	// Subject is the JWT's subject for display, which may be truncated or sanitised. It is untrusted
	// text.
	Subject string `cbor:"2,keyasint,omitempty"`
}

// SubjectID returns the ID of the workload whose JWTs have the given subject.
func SubjectID(subject string) dkek.Hash {
	return sha256.Sum256([]byte("keycustodian v1 workload subject\x00" + subject))
}

// IsZero reports whether w is the zero value, which names no workload.
func (w Workload) IsZero() bool { return w == Workload{} }

// covers reports whether an approval for w applies to the caller's workload. An approval that was
// requested before [workloadsSince] names no workload, and remains valid for every workload of its
// login.
func (w Workload) covers(caller Workload) bool { return w.IsZero() || w.ID == caller.ID }

// minVersion returns the lowest command version in which a command can carry w.
func (w Workload) minVersion() uint64 {
	if w.IsZero() {
		return 1
	}
	return workloadsSince
}

// validate checks that w is either zero, or has an ID and a subject that passes [validateText].
func (w Workload) validate() *Error {
	if !w.IsZero() && w.ID == (dkek.Hash{}) {
		return refuse(BadRequest, "malformed request: a workload must have an ID")
	}
	return validateText("a workload's subject", w.Subject, MaxShortTextLen)
}

// auditAttrs describes w for an audit record, or returns nil if w is zero. The names of the
// attributes begin with prefix, as in "actor_subject" and "actor_workload".
func (w Workload) auditAttrs(prefix string) auditAttrs {
	if w.IsZero() {
		return nil
	}
	return newAttrs(prefix+"_subject", w.Subject).with(prefix+"_workload", w.ID.String())
}

// workload returns the workload that requested the ceremony, or the zero value. Only two kinds of
// request can name one: a request under a key's approval rule, and a request for a permit to delete or
// rotate a key.
func (r *CeremonyRequest) workload() Workload {
	switch {
	case r.Use != nil:
		return r.Use.Workload
	case r.Permit != nil && r.Permit.Delete != nil:
		return r.Permit.Delete.Workload
	case r.Permit != nil && r.Permit.Rotate != nil:
		return r.Permit.Rotate.Workload
	}
	return Workload{}
}

// requireWorkload checks that a request for approval names a workload if the requester (use.By) is a
// login. This ties the approval to one program, since an approval without a workload is valid for all
// programs that share the login. The check applies from [workloadsSince] on.
//
// Even an honest member can fail the check, if it verified the session just before the command version
// was raised. The error therefore advises a retry.
func (t *txn) requireWorkload(use *KeyUse) *Error {
	if t.clusterVersion() >= workloadsSince && use.Workload.IsZero() && t.AuthOf(use.By) == AuthLogin {
		return refuse(WrongState, "the approval request does not identify which program using this JWT login sent "+
			"it: log in at the Transit port, and send the request again")
	}
	return nil
}
