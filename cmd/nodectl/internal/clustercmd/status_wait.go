package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/node/api"
)

// pollInterval is the time between two requests of cluster status --wait.
const pollInterval = 250 * time.Millisecond

// awaitStatus asks for the status until it comes from a state that a quorum has just confirmed.
func awaitStatus(ctx context.Context, s *cli.Session) (api.Status, error) {
	line := s.App.ProgressLine()
	defer line.End()
	reason := "no node has answered"
	for {
		var st api.Status
		switch _, err := s.Do(ctx, api.ClusterStatus, nil, &st); {
		case err == nil:
			if reason = unconfirmedReason(st); reason == "" {
				return st, nil
			}
		case ctx.Err() != nil: // the reason before says more
		case cli.ExitCode(err) == api.ExitRetry:
			reason = api.Plain(err.Error())
		default:
			return api.Status{}, err
		}
		line.Show("waiting: " + api.OneLine(reason))
		if retry.Sleep(ctx, pollInterval) != nil {
			if !errors.Is(ctx.Err(), context.DeadlineExceeded) {
				return api.Status{}, ctx.Err()
			}
			return api.Status{}, &api.Error{
				Code: api.CodeNoQuorum, Message: "gave up waiting: " + reason,
				Hint: "nodectl cluster diagnose says what is wrong",
			}
		}
	}
}

// unconfirmedReason says why a status is not of the cluster's newest state; empty if it is.
func unconfirmedReason(st api.Status) string {
	switch {
	case st.Cluster.ID == "":
		return fmt.Sprintf("%s is %s", st.Node.Name, cli.FormatNodeState(st.Node.State, st.Node.Missing))
	case !st.Quorum:
		return st.Node.Name + " has no quorum"
	case st.StateAgeSeconds != 0 || len(st.Members) == 0:
		return st.Node.Name + " is catching up"
	}
	return ""
}
