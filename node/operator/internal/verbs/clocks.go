package verbs

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// minReportedSkew is the difference above which two clocks are reported as disagreeing.
const minReportedSkew = 10 * time.Second

// describeClocks compares the local clock with the cluster's clocks, as the responding node sees them. The text is
// added to errors about a ceremony's expiry.
func (v *Verbs) describeClocks(ctx context.Context) string {
	start := time.Now()
	status, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	if err != nil {
		return "cannot read the cluster's time: " + api.Plain(err.Error())
	}
	local := start.Add(time.Since(start) / 2) // approximately when the node read its clock
	parts := []string{"this machine's time is " + words.Time(local)}
	if !status.Node.Time.IsZero() {
		parts = append(parts, fmt.Sprintf("the time on node %.63s is %s", status.Node.Name,
			describeRemoteTime(status.Node.Time, local)))
	}
	if !status.LogTime.IsZero() {
		parts = append(parts, "the time in the Raft log is "+describeRemoteTime(status.LogTime, local))
	}
	for _, m := range status.Members {
		if off := m.ClockAheadSeconds; off != nil && math.Abs(*off) > minReportedSkew.Seconds() &&
			math.Abs(*off) < math.MaxInt32 { // an absurd report could overflow a Duration
			parts = append(parts, fmt.Sprintf("the clock of node %.63s is %s most members", m.Name,
				describeOffset(time.Duration(*off)*time.Second)))
		}
	}
	return strings.Join(parts, "; ")
}

func describeRemoteTime(t, local time.Time) string {
	if off := t.Sub(local); off.Abs() > minReportedSkew {
		return fmt.Sprintf("%s, %s this machine", words.Time(t), describeOffset(off))
	}
	return "the same"
}

func describeOffset(d time.Duration) string {
	if d < 0 {
		return words.Duration(-d.Round(time.Second)) + " behind"
	}
	return words.Duration(d.Round(time.Second)) + " ahead of"
}
