package login

import (
	"crypto/rand"
	"crypto/sha256"
	"strings"
	"unicode/utf8"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// A workload is one of the programs that share a login, and is identified by the subject of its JWT. Approvals are
// bound to the workload, so that one program cannot use an approval that was granted to another.

// displaySubject returns a JWT's subject as sessions, logs and records show it: truncated, and with spaces in place of
// unprintable characters. Different subjects can have the same result, so it must not be used to identify a workload.
func displaySubject(subject string) string { return text.Truncate(api.OneLine(subject), maxSubjectLen) }

// identifiesWorkload reports whether subject is non-empty and unambiguous. The JSON decoder replaces every invalid
// sequence with U+FFFD, so a subject with that character could have been decoded from several different claims.
func identifiesWorkload(subject string) bool {
	return subject != "" && !strings.ContainsRune(subject, utf8.RuneError)
}

// newWorkloadID returns the workload ID for a new session, from the JWT's whole subject. Without a usable subject the
// ID is random, since two logins in the same millisecond would otherwise get the same session.
func newWorkloadID(subject string) (id dkek.Hash) {
	if identifiesWorkload(subject) {
		return fsm.SubjectID(subject)
	}
	rand.Read(id[:])
	return id
}

// workload returns the workload of a session, given its token and s, the token's signed content.
func (s *statement) workload(token string) fsm.Workload {
	w := fsm.Workload{ID: s.Workload, Subject: s.Subject}
	if w.ID != (dkek.Hash{}) {
		return w
	}

	// The session was issued below command version 13, so it has no ID, only the result of displaySubject.
	// Derive the ID from that subject, unless it is unusable or displaySubject may have truncated it or replaced a
	// character. In those cases, hash the token, so that the session is a workload of its own.
	mayBeAltered := len(s.Subject) > maxSubjectLen-utf8.UTFMax || strings.Contains(s.Subject, " ")
	if identifiesWorkload(s.Subject) && !mayBeAltered {
		w.ID = fsm.SubjectID(s.Subject)
	} else {
		w.ID = sha256.Sum256([]byte("keycustodian v1 workload session\x00" + token))
	}
	return w
}
