package settings

import (
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// DrillInterval returns the interval between scheduled drills, or 0 if the node schedules none. A drill is a ceremony
// that tests the shares and some keys without changing them.
func (c *Config) DrillInterval() (time.Duration, error) {
	if c.DrillEvery == "" {
		return 0, nil
	}
	interval, err := usage.ParseDuration(c.DrillEvery)
	if err != nil {
		return 0, usage.Errorf("drill-every %.40q: %v", c.DrillEvery, err)
	}
	if interval < time.Minute || interval > 10*365*24*time.Hour {
		return 0, hints.Wrap("omit drill-every to disable scheduled drills on this node",
			usage.Errorf("drill-every %.40q must be between 1 minute and 10 years", c.DrillEvery))
	}
	return interval, nil
}
