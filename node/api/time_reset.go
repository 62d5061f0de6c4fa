package api

import "time"

// ResetTimeRequest confirms that the members' clocks are right, although they were ahead before.
type ResetTimeRequest struct {
	// Now is the time on the caller's clock. Most members' clocks must be within five minutes of it.
	Now time.Time `json:"now"`
}
