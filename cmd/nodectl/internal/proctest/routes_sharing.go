package proctest

import (
	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/approvecmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// reshareRoute opens a reshare. With --at, it waits only for the approvals, so that the test can enter the files.
func reshareRoute(a *cli.App) *cobra.Command {
	var flags approvecmd.CeremonyFlags
	var request api.ReshareRequest
	var at []string
	c := &cobra.Command{Use: "reshare", Args: cobra.NoArgs, RunE: func(c *cobra.Command, _ []string) (err error) {
		if request.At, err = cli.ParseAtFlag(at); err != nil {
			return err
		}
		request.CeremonyTerms, flags.NeedsFiles = flags.Terms(), len(at) > 0
		return approvecmd.RunCeremony(a, c, flags, (*operator.Operator).Reshare, request)
	}}
	c.Flags().StringArrayVar(&at, "at", nil, "")
	c.Flags().StringArrayVar(&request.Holders, "holder", nil, "")
	c.Flags().IntVar(&request.Threshold, "threshold", 0, "")
	flags.Register(c)
	return c
}

// importRoute opens the ceremony that imports a DKEK, and waits only for its approvals.
func importRoute(a *cli.App) *cobra.Command {
	flags := approvecmd.CeremonyFlags{NeedsFiles: true}
	var request api.ImportDKEKRequest
	var at []string
	c := &cobra.Command{Use: "import", Args: cobra.NoArgs, RunE: func(c *cobra.Command, _ []string) (err error) {
		if request.At, err = cli.ParseAtFlag(at); err != nil {
			return err
		}
		request.CeremonyTerms = flags.Terms()
		return approvecmd.RunCeremony(a, c, flags, (*operator.Operator).ImportDKEK, request)
	}}
	c.Flags().StringArrayVar(&at, "at", nil, "")
	c.Flags().StringVar(&request.KCV, "kcv", "", "")
	flags.Register(c)
	return c
}
