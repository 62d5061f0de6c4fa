package fsm

import (
	"crypto/sha256"

	"github.com/keycustodian/keycustodian/dkek"
)

// WorkloadsSince is the first command version in which commands and approvals name a [Workload].
const WorkloadsSince = 13

// Workload identifies one of the programs that share a login. A login can admit many of them, such as every
// repository of an owner, and an approval must cover only the one that requested it. The member that checked the
// session vouches for the workload. The zero value means that the caller is not a login.
type Workload struct {
	// ID is the [SubjectID] of the JWT's whole subject. If that subject is missing or unknown, ID is unique to one
	// session. Workloads are compared by ID alone.
	ID dkek.Hash `cbor:"1,keyasint"`
	// Subject is the JWT's subject for display, which may be truncated or sanitised. It is untrusted text.
	Subject string `cbor:"2,keyasint,omitempty"`
}

// SubjectID returns the ID of the workload whose JWTs have this subject.
func SubjectID(subject string) dkek.Hash {
	return sha256.Sum256([]byte("keycustodian v1 workload subject\x00" + subject))
}

// IsZero reports whether w names no workload.
func (w Workload) IsZero() bool { return w == Workload{} }

// covers reports whether an approval for w applies to the caller's workload. An approval that was requested before
// [WorkloadsSince] names no workload, and remains valid for every workload of its login.
func (w Workload) covers(caller Workload) bool { return w.IsZero() || w.ID == caller.ID }

func (w Workload) minVersion() uint64 {
	if w.IsZero() {
		return 1
	}
	return WorkloadsSince
}

func (w Workload) validate() *Error {
	if !w.IsZero() && w.ID == (dkek.Hash{}) {
		return refuse(BadRequest, "a workload must have an ID")
	}
	return validateText("a workload's subject", w.Subject, MaxShortTextLen)
}

// auditAttrs returns the audit facts ROLE_subject and ROLE_workload, or none for the zero value.
func (w Workload) auditAttrs(role string) auditAttrs {
	if w.IsZero() {
		return nil
	}
	return newAttrs(role+"_subject", w.Subject).with(role+"_workload", w.ID.String())
}

// workload returns the workload that requested a ceremony, or the zero value.
func (o *CeremonyRequest) workload() Workload {
	switch {
	case o.Use != nil:
		return o.Use.Workload
	case o.Permit != nil && o.Permit.Delete != nil:
		return o.Permit.Delete.Workload
	}
	return Workload{}
}

// requireWorkload refuses a login's request for approval that names no workload, because every workload of the login
// could use that approval. A member proposes one if it checked the session just before the cluster was upgraded.
func (t *txn) requireWorkload(u *KeyUse) *Error {
	if t.clusterVersion() >= WorkloadsSince && u.Workload.IsZero() && t.AuthOf(u.By) == AuthLogin {
		return refuse(WrongState, "a login's request for approval must name its workload: "+
			"send the request again, with a session, to the Transit port")
	}
	return nil
}
