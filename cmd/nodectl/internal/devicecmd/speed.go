package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
)

const (
	// maxSpeedCallers is the maximum for --callers. A client opens at most this many connections to a node.
	maxSpeedCallers = 128
	// minSpeedDuration and maxSpeedDuration bound the duration of one measurement.
	minSpeedDuration = 50 * time.Millisecond
	maxSpeedDuration = 10 * time.Minute
)

func deviceSpeed(a *cli.App) *cobra.Command {
	var keyType string
	var duration time.Duration
	var callers int
	c := &cobra.Command{
		Use: "speed", Short: "measure how fast the devices of a running cluster sign", Args: cobra.NoArgs,
		Long: `Creates a temporary key and measures signatures per second, for each device alone and
for the whole cluster. Concurrent callers send requests back to back. To measure the
cluster, the callers are spread evenly over the nodes, which then choose the devices.
The SHARE column compares the cluster's rate with the sum of each device's highest
rate. The benchmark slows down other users of the cluster, and their load lowers the
results.

If you press Ctrl-C, the command prints the results so far. The key is deleted at the
end, even after Ctrl-C or an error. Afterwards key list shows it as destroyed, with
its public key, and the audit log shows its creation and deletion. The wrapped key
remains in backups taken during the run, and in the nodes' logs until their next
snapshot. Under dual control, the key is destroyed only after the policy's waiting
period. If its deletion needs another operator's approval, it is only disabled.

Run the command as an operator, or as a user with the create, sign and manage
permissions. It reports and skips any node that does not respond, or whose device
cannot hold the key.`,
		Example: "  nodectl device speed\n  nodectl device speed --type rsa-2048 --for 20s --callers 8",
		RunE: func(c *cobra.Command, _ []string) error {
			t, err := hsm.ParseKeyType(keyType)
			switch {
			case err != nil:
				return &usage.Error{Cause: err}
			case t.Symmetric():
				return usage.Errorf("a key of type %s cannot sign: specify a different --type", t)
			case duration < minSpeedDuration || duration > maxSpeedDuration:
				return usage.Errorf("--for must be between 50ms and 10m (the duration of each measurement)")
			case callers < 1 || callers > maxSpeedCallers:
				return usage.Errorf("--callers must be between 1 and %d", maxSpeedCallers)
			}

			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				benchmark := &speedRun{app: a, keyType: t, duration: duration, levels: concurrencyLevels(callers)}
				result, err := benchmark.run(ctx, s)
				if result != nil { // an interrupted run can return a partial result together with its error
					if printErr := a.PrintResult(result, result.printTable); printErr != nil {
						return printErr
					}
				}
				if errors.Is(err, context.Canceled) {
					return cli.WithHint("run the command again for complete results", errors.New("interrupted"))
				}
				return err
			})
		},
	}
	c.Flags().StringVar(&keyType, "type", string(hsm.ECDSAP256), "`TYPE` of the temporary signing key")
	cli.DurationVar(c.Flags(), &duration, "for", 3*time.Second,
		"`TIME` to spend on each measurement, from 50ms to 10m; increase it for a slow device")
	c.Flags().IntVar(&callers, "callers", 16, "maximum `NUMBER` of concurrent callers")
	return c
}

// concurrencyLevels returns the concurrency levels to measure: the powers of two below highest, followed by highest.
func concurrencyLevels(highest int) (steps []int) {
	for n := 1; n < highest; n *= 2 {
		steps = append(steps, n)
	}
	return append(steps, highest)
}

// speedResult is the output of nodectl device speed. Rates are in signatures per second.
type speedResult struct {
	Type    string        `json:"type"`
	Devices []speedDevice `json:"devices"`
	Sum     float64       `json:"sum"` // the sum of each device's highest rate
	Cluster []speedRow    `json:"cluster"`
	// Interrupted is true if measurements are missing.
	Interrupted bool `json:"interrupted,omitempty"`
}

// speedDevice holds the measurements of a single device.
type speedDevice struct {
	Node  string     `json:"node"`
	Why   string     `json:"why,omitempty"` // the reason why the device was excluded, if it was
	Alone []speedRow `json:"alone"`         // a row for each concurrency level, with all requests sent to this device
}

// speedRow is one measurement.
type speedRow struct {
	Callers int     `json:"callers"`
	Rate    float64 `json:"rate"`
	Share   float64 `json:"share,omitempty"` // Rate divided by speedResult.Sum; set only for the cluster
}

// computeTotals sets r.Sum, and the Share of each row of r.Cluster.
func (r *speedResult) computeTotals() {
	for _, d := range r.Devices {
		highest := 0.0
		for _, row := range d.Alone {
			highest = max(highest, row.Rate)
		}
		r.Sum += highest
	}
	for i := range r.Cluster {
		if r.Sum > 0 {
			r.Cluster[i].Share = r.Cluster[i].Rate / r.Sum
		}
	}
}

// printTable prints a row for each concurrency level, with the rates of the cluster and of each measured device.
func (r *speedResult) printTable(w io.Writer) {
	measured := slices.DeleteFunc(slices.Clone(r.Devices), func(d speedDevice) bool { return d.Why != "" })
	head := []any{"CALLERS", "CLUSTER", "SHARE OF SUM"}
	for _, d := range measured {
		head = append(head, strings.ToUpper(d.Node))
	}
	cli.Header(w, head...)

	// At each level, the devices are measured before the cluster. After an interruption, some devices may therefore
	// have one more row than the cluster. Iterate over the longest list, and leave the missing cells empty.
	rows := r.Cluster
	for _, d := range measured {
		if len(d.Alone) > len(rows) {
			rows = d.Alone
		}
	}
	for i, row := range rows {
		cells := []any{row.Callers, "", ""}
		if i < len(r.Cluster) {
			share := fmt.Sprintf("%.0f%%", math.Round(100*r.Cluster[i].Share))
			cells = []any{row.Callers, cli.FormatFloat(r.Cluster[i].Rate), share}
		}
		for _, d := range measured {
			cell := ""
			if i < len(d.Alone) {
				cell = cli.FormatFloat(d.Alone[i].Rate)
			}
			cells = append(cells, cell)
		}
		cli.Row(w, cells...)
	}
}
