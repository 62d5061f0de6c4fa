package transport

import "time"

const (
	// DefaultRoundTrip is the greatest round trip between two members for which the timeouts are made.
	DefaultRoundTrip = 200 * time.Millisecond
	// MaxRoundTrip is the greatest round trip that can be set.
	MaxRoundTrip = time.Second
)

// ScaleTimeout returns what a timeout that is made for [DefaultRoundTrip] must be for another greatest round
// trip. It never shortens the timeout, which also has to cover slow disks and busy machines.
func ScaleTimeout(timeout, roundTrip time.Duration) time.Duration {
	return time.Duration(float64(timeout) * max(1, float64(roundTrip)/float64(DefaultRoundTrip)))
}

func (s *Server) scaleTimeout(timeout time.Duration) time.Duration {
	return ScaleTimeout(timeout, s.config.RoundTrip)
}
