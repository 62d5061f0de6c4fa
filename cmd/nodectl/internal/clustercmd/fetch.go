package clustercmd

import (
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/cluster/backuppolicy"
)

// nodectl cluster backup fetch keeps a directory on another machine supplied with the cluster's newest backup. Start
// with fetcher.poll.
//
// Each backup is signed by the member that created it, and any single member may be malicious. To confirm a backup is
// to notify the cluster that it has been stored. The retention is the policy that selects the old backups to delete.
//
// The command maintains these invariants:
//
//   - A download gets its final name only after it has been verified, and is confirmed only once it is durable.
//   - Only verified files of the current cluster count towards the retention, and no other backup is ever deleted.
//   - No member's backup can block those of another member, or displace that member's last one of an incarnation.
//   - A file is never deleted if it has a live key version that the newest backup neither has nor records as destroyed.
//   - The directory, the cluster file and a record of the directory beside it are the only persistent state, so the
//     process can be killed at any time.

// backupFetch returns the nodectl cluster backup fetch command.
func backupFetch(a *cli.App) *cobra.Command {
	var once bool
	dir := &backupDirectory{retention: backuppolicy.Retention{Interval: 24 * time.Hour}}
	c := &cobra.Command{
		Use: "fetch --dir DIR", Short: "fetch, verify and store each new backup, until stopped",
		Long: `Keeps a directory supplied with the cluster's newest backup. Run it on a machine that is
not a node, with the key of a client that has the role fetcher (nodectl client add).

The command polls the nodes and downloads a backup after each change. It verifies the
file, stores it and confirms it, so that nodectl cluster status shows what is off-site.
It retains each member's newest backup, and one for each day. It keeps the members in
its cluster file up to date. It retries after a failure, but exits if the directory
has lost its file .fetcher, as it does if its file system is not mounted.`,
		Example: `  nodectl cluster backup fetch --dir backups
  nodectl cluster backup fetch --dir backups --once`,
		Args: cobra.NoArgs,
		RunE: func(c *cobra.Command, _ []string) (err error) {
			if dir.path == "" || dir.retention.Keep < 1 {
				return usage.Errorf("--dir is required, and --keep must be at least 1")
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := service.SetNonDumpable(); err != nil {
				return err
			}

			dir.log = service.NewLog(a.Err).Logger
			f := &fetcher{dir: dir, clusterPath: a.ClusterPath()}
			if list := a.FlagOrEnv(a.Addr, "NODECTL_ADDR", ""); list != "" {
				f.addresses = strings.Split(list, ",")
			}
			if f.key, err = a.LoadKey(ctx); err != nil {
				return err
			}
			if err := f.reloadClusterFile(); err != nil {
				return err
			}
			defer f.close()
			if err := dir.prepare(f.clusterPath); err != nil {
				return err
			}

			if once {
				_, err := f.poll(ctx)
				if isForbidden(err) {
					return cli.WithHint(registerHint, err)
				}
				return err
			}
			service.IgnoreHUPAndPIPE()
			return f.run(ctx)
		},
	}
	c.Flags().StringVar(&dir.path, "dir", "", "store the backups in `DIR`, which is created if missing")
	c.Flags().IntVar(&dir.retention.Keep, "keep", 14, "`NUMBER` of daily backups to retain, besides the newest one")
	c.Flags().BoolVar(&once, "once", false, "bring the directory up to date, and exit")
	return c
}
