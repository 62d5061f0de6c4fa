package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// pollInterval is the time between two requests of cluster status --wait.
const pollInterval = 250 * time.Millisecond

// awaitStatus polls until a node returns a status that a quorum has just confirmed. It retries after transient
// errors. If the deadline of ctx expires, the error has the code api.CodeNoQuorum and the last reason for waiting.
func awaitStatus(ctx context.Context, s *cli.Session) (api.Status, error) {
	line := s.App.ProgressLine()
	defer line.End()

	reason := "no node has responded"
	for {
		var st api.Status
		switch _, err := s.Do(ctx, api.ClusterStatus, nil, &st); {
		case err == nil:
			if reason = unconfirmedReason(st); reason == "" {
				return st, nil
			}
		case ctx.Err() != nil: // keep the previous reason, which is more informative
		case cli.ExitCode(err) == api.ExitRetry:
			reason = api.Plain(err.Error())
		default:
			return api.Status{}, err
		}

		line.Show("waiting: " + api.OneLine(reason))
		if err := retry.Sleep(ctx, pollInterval); err != nil {
			if !errors.Is(ctx.Err(), context.DeadlineExceeded) {
				return api.Status{}, ctx.Err()
			}
			return api.Status{}, &api.Error{
				Code: api.CodeNoQuorum, Message: "gave up waiting: " + reason,
				Hint: "run nodectl cluster diagnose to find the cause",
			}
		}
	}
}

// unconfirmedReason returns the reason why st may be stale, or "" if st reflects the cluster's latest state.
func unconfirmedReason(st api.Status) string {
	switch {
	case st.Cluster.ID == "": // the node knows no cluster yet
		return fmt.Sprintf("%s is %s", st.Node.Name, cli.FormatNodeState(st.Node.State, st.Node.Missing))
	case !st.Quorum:
		return st.Node.Name + " has no quorum"
	case st.StateAgeSeconds != 0 || len(st.Members) == 0: // the age is the time since the last contact with a quorum
		return st.Node.Name + " is catching up"
	}
	return ""
}
