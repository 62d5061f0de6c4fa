package clustercmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func clusterResetTime(a *cli.App) *cobra.Command {
	c := &cobra.Command{
		Use: "reset-time", Short: "confirm the nodes' clocks after they were ahead for long", Args: cobra.NoArgs,
		Long: `Sets the cluster's time back to the nodes' clocks. Nodes can come to trust clocks that
are ahead, and then take the right time for a stale one. Run this command when cluster
status names it. The nodes' clocks must agree with this machine's.`,
		Example: "  nodectl cluster reset-time",
		RunE: func(c *cobra.Command, _ []string) error {
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				what := "this sets the cluster's time back to " + words.Time(time.Now()) +
					": if that time is wrong, expired clients can work again, and valid ones can expire early"
				if err := a.Confirm(ctx, what); err != nil {
					return err
				}
				var result api.Ack
				request := api.ResetTimeRequest{Now: time.Now()}
				if err := s.Call(ctx, api.ClusterResetTime, request, &result); err != nil {
					return err
				}
				return a.ReportSuccess(result, "the cluster's time follows the nodes' clocks")
			})
		},
	}
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
