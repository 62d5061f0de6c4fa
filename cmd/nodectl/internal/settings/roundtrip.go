package settings

import (
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/transport"
)

// MaxRoundTrip returns the configured maximum round-trip time between two members, or 0 to select the default.
func (c *Config) MaxRoundTrip() (time.Duration, error) {
	if c.RoundTrip == "" {
		return 0, nil
	}
	rtt, err := usage.ParseDuration(c.RoundTrip)
	if err != nil {
		return 0, usage.Errorf("round-trip %.40q: %v", c.RoundTrip, err)
	}
	if rtt < transport.DefaultRoundTrip || rtt > transport.MaxRoundTrip {
		hint := "omit round-trip: the default also suits faster networks"
		if rtt > transport.MaxRoundTrip {
			hint = "slower networks are not supported: place the members closer together, and specify at most " +
				transport.MaxRoundTrip.String()
		}
		return 0, hints.Wrap(hint, usage.Errorf("round-trip %.40q must be between %v and %v",
			c.RoundTrip, transport.DefaultRoundTrip, transport.MaxRoundTrip))
	}
	return rtt, nil
}
