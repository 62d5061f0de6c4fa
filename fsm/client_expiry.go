package fsm

import (
	"time"

	"github.com/keycustodian/keycustodian/dkek"
)

// MaxClientTTL is the longest time that a command can give a client, other than no end.
const MaxClientTTL = 36500 * 24 * time.Hour

// expiryUpperBound is the first moment of the year 9999. RFC 3339 has no later year.
const expiryUpperBound = 253370764800000

// Now returns the later of a clock's time and the log's, in Unix milliseconds. Nodes compare a client's end with it:
// the log's time stands still while nothing is written, and a clock can be set back.
func (v *View) Now(clock time.Time) int64 { return max(clock.UnixMilli(), v.Time()) }

// Expired reports whether the client's end has come at a time, such as [View.Now].
func (c *Client) Expired(now int64) bool { return c.Ends != 0 && now >= c.Ends }

// CheckEnd returns an [Error] that says when the client ended, or nil if it has not.
func (c *Client) CheckEnd(now int64) error {
	if err := c.checkNotExpired(now); err != nil {
		return err
	}
	return nil
}

func (c *Client) checkNotExpired(now int64) *Error {
	if !c.Expired(now) {
		return nil
	}
	return refuse(NotAllowed, "client %s ended at %s", c.Name, time.UnixMilli(c.Ends).UTC().Format(time.RFC3339))
}

// checkClientNotExpired refuses a client that has ended by the command's time.
func (t *txn) checkClientNotExpired(who dkek.Fingerprint) *Error {
	if c, ok := t.Client(who); ok {
		return c.checkNotExpired(t.now)
	}
	return nil
}

// authorise is [View.authorise] at the command's time.
func (t *txn) authorise(who dkek.Fingerprint, verb Verbs, name string) *Error {
	if err := t.checkClientNotExpired(who); err != nil {
		return err
	}
	return t.View.authorise(who, verb, name)
}

// validateExpiry checks an end that is given as a time, or as milliseconds from the command's time.
func validateExpiry(ends, validFor int64) *Error {
	switch {
	case ends != 0 && validFor != 0:
		return refuse(BadRequest, "want either the time of a client's end or how long it is valid")
	case ends < 0 || ends >= expiryUpperBound || validFor < 0 || validFor > MaxClientTTL.Milliseconds():
		return refuse(BadRequest, "a client ends before the year 9999, or is valid for up to %d days",
			MaxClientTTL/(24*time.Hour))
	}
	return nil
}

// setExpiry sets such an end, or none if both are 0. c must not be a row of the state yet.
func (c *Client) setExpiry(now, ends, validFor int64) {
	if validFor != 0 {
		ends = now + validFor
	}
	if ends == 0 {
		c.Ends, c.EndSet = 0, 0
	} else if ends != c.Ends {
		c.Ends, c.EndSet = ends, now
	}
}

// forPermit returns the rights as a permit has them for this command. If the command gives a duration, so does the
// permit: the end itself is another one when the command is repeated after the approvals.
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
