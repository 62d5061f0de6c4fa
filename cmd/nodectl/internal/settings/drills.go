package settings

import (
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
)

// DrillTime returns the time between scheduled drills, or 0 if the node opens none.
func (c *Config) DrillTime() (time.Duration, error) {
	if c.DrillEvery == "" {
		return 0, nil
	}
	every, err := cli.ParseDuration(c.DrillEvery)
	if err != nil {
		return 0, cli.Usage("drill-every %.40q: %v", c.DrillEvery, err)
	}
	if every < time.Minute || every > 10*365*24*time.Hour {
		return 0, cli.Hint("leave it out if this node is to open no drills", cli.Usage("drill-every %.40q is not between a minute and ten years", c.DrillEvery))
	}
	return every, nil
}
