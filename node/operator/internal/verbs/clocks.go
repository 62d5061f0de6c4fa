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

// minReportedSkew is the smallest difference between clocks that is reported.
const minReportedSkew = 10 * time.Second

// clocks describes the clocks of this machine and of the cluster, as the answering node sees them.
func (v *Verbs) clocks(ctx context.Context) string {
	asked := time.Now()
	st, err := v.Client.ClusterStatus(v.WithPollTrace(ctx))
	if err != nil {
		return "not known, because no node answered: " + api.Plain(err.Error())
	}
	here := asked.Add(time.Since(asked) / 2) // about when the node read its clock
	said := []string{"here it is " + words.Time(here)}
	if !st.Node.Time.IsZero() {
		said = append(said, fmt.Sprintf("at %.63s %s", st.Node.Name, againstHere(st.Node.Time, here)))
	}
	if !st.LogTime.IsZero() {
		said = append(said, "by the log's time "+againstHere(st.LogTime, here))
	}
	for _, m := range st.Members {
		if off := m.ClockAheadSeconds; off != nil && math.Abs(*off) > minReportedSkew.Seconds() &&
			math.Abs(*off) < math.MaxInt32 { // an absurd report could overflow a Duration
			said = append(said, fmt.Sprintf("%.63s's clock is %s most members'", m.Name,
				ahead(time.Duration(*off)*time.Second)))
		}
	}
	return strings.Join(said, "; ")
}

func againstHere(t, here time.Time) string {
	if off := t.Sub(here); off.Abs() > minReportedSkew {
		return fmt.Sprintf("%s, %s that", words.Time(t), ahead(off))
	}
	return "the same"
}

func ahead(d time.Duration) string {
	if d < 0 {
		return words.Duration(-d.Round(time.Second)) + " behind"
	}
	return words.Duration(d.Round(time.Second)) + " ahead of"
}
