package settings

import (
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/transport"
)

// MaxRoundTrip returns the configured maximum round-trip time between two members, or 0 to select the default.
func (c *Config) MaxRoundTrip() (time.Duration, error) {
	if c.RoundTrip == "" {
		return 0, nil
	}
	rtt, err := cli.ParseDuration(c.RoundTrip)
	if err != nil {
		return 0, cli.UsageErrorf("round-trip %.40q: %v", c.RoundTrip, err)
	}
	if rtt < transport.DefaultRoundTrip || rtt > transport.MaxRoundTrip {
		hint := "leave it out if the members are closer together"
		if rtt > transport.MaxRoundTrip {
			hint = "members cannot be farther apart: place them closer together, and give at most " +
				transport.MaxRoundTrip.String()
		}
		return 0, cli.WithHint(hint, cli.UsageErrorf("round-trip %.40q is not between %v and %v",
			c.RoundTrip, transport.DefaultRoundTrip, transport.MaxRoundTrip))
	}
	return rtt, nil
}
