package transport

import "time"

const (
	// DefaultRoundTrip is the longest round-trip time between two members that the unscaled
	// timeouts allow for.
	DefaultRoundTrip = 200 * time.Millisecond
	// MaxRoundTrip is the longest round-trip time for which a node can be configured.
	MaxRoundTrip = time.Second
)

// ScaleTimeout adapts a timeout that was chosen for [DefaultRoundTrip] to a cluster whose longest
// round-trip time is roundTrip. The timeout grows in proportion to roundTrip. It is never
// shortened, because it must also allow for slow disks and busy machines.
func ScaleTimeout(timeout, roundTrip time.Duration) time.Duration {
	return time.Duration(float64(timeout) * max(1, float64(roundTrip)/float64(DefaultRoundTrip)))
}

// scaleTimeout applies [ScaleTimeout] with the configured round-trip time.
func (s *Server) scaleTimeout(timeout time.Duration) time.Duration {
	return ScaleTimeout(timeout, s.config.RoundTrip)
}
