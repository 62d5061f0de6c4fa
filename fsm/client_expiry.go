package fsm

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// A client can have an expiry time, which is stored in [Client.Ends]. No command runs when that time
// arrives: the client's row remains, and each access check compares the expiry with the current
// time. Expiry times are in Unix milliseconds.
//
// A command specifies an expiry either as an absolute time (its Ends field) or as a duration in
// milliseconds from the time at which the command is applied (its ValidFor field).

// MaxClientTTL is the longest duration, about 100 years, that a command can specify in ValidFor.
const MaxClientTTL = 36500 * 24 * time.Hour

// expiryUpperBound is the exclusive upper bound of an absolute expiry time. It is the start of the
// year 9999, the last year that RFC 3339 can represent.
const expiryUpperBound = 253370764800000

// Expired reports whether the client has expired by now.
func (c *Client) Expired(now int64) bool { return c.Ends != 0 && now >= c.Ends }

// CheckEnd returns an [Error] that states the expiry time if the client has expired by now.
// Otherwise it returns nil.
func (c *Client) CheckEnd(now int64) error {
	if err := c.checkNotExpired(now); err != nil {
		return err
	}
	return nil // a nil *Error would become a non-nil error
}

// checkNotExpired implements [Client.CheckEnd].
func (c *Client) checkNotExpired(now int64) *Error {
	if !c.Expired(now) {
		return nil
	}
	return refuse(NotAllowed, "client %s expired at %s", c.Name, time.UnixMilli(c.Ends).UTC().Format(time.RFC3339))
}

// checkClientNotExpired returns an error if fingerprint belongs to a client that has expired by the
// time of the command. It returns nil for a fingerprint that is not a client's.
func (t *txn) checkClientNotExpired(fingerprint dkek.Fingerprint) *Error {
	if client, ok := t.Client(fingerprint); ok {
		return client.checkNotExpired(t.now)
	}
	return nil
}

// authorise checks that the caller may perform verb on the named key.
//
// It shadows the method of the View that t embeds, and also checks a client's expiry against the time of the command.
func (t *txn) authorise(caller dkek.Fingerprint, verb Verbs, name string) *Error {
	if err := t.checkClientNotExpired(caller); err != nil {
		return err
	}
	return t.View.authorise(caller, verb, name)
}

// validateExpiry checks the Ends and ValidFor fields of a command. At most one may be nonzero.
func validateExpiry(expiresAt, validFor int64) *Error {
	timeInRange := 0 <= expiresAt && expiresAt < expiryUpperBound
	durationInRange := 0 <= validFor && validFor <= MaxClientTTL.Milliseconds()
	switch {
	case expiresAt != 0 && validFor != 0:
		return refuse(BadRequest, "specify either an expiry time or a validity period for the client, not both")
	case !timeInRange || !durationInRange:
		return refuse(BadRequest,
			"the client's expiry is out of range: a validity period must be at most %d days; "+
				"an expiry time must be before the year 9999",
			MaxClientTTL/(24*time.Hour))
	}
	return nil
}

// setExpiry sets the client's expiry to expiresAt, or to now+validFor if validFor is nonzero. If both
// are zero, it removes the expiry. [Client.EndSet] records when the expiry was set, so it stays the
// same if the expiry does.
//
// Stored rows are immutable, so c must be a new client or a copy.
func (c *Client) setExpiry(now, expiresAt, validFor int64) {
	if validFor != 0 {
		expiresAt = now + validFor
	}
	if expiresAt == 0 {
		c.Ends, c.EndSet = 0, 0
	} else if expiresAt != c.Ends {
		c.Ends, c.EndSet = expiresAt, now
	}
}

// forPermit returns a copy of r for a [Permit], in which operators approve a change under dual control.
// r holds the permissions that the client would have after the command with the given body.
//
// A command that needs a permit is sent twice: before the operators approve it, and again afterwards. If
// it specifies the expiry as a duration, the second attempt yields a later expiry time, which would not
// match the permit. For such a command, the copy therefore has the duration instead of the time.
func (r ClientPermissions) forPermit(body Body) *ClientPermissions {
	switch b := body.(type) {
	case *ClientAdd:
		r.ValidFor = b.ValidFor
	case *ClientSet:
		r.ValidFor = b.ValidFor
	}
	if r.ValidFor != 0 {
		r.Ends = 0
	}
	return &r
}
