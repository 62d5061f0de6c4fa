package backupcmd

import (
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/backupfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/node"
)

// RestoreCommand returns the "nodectl cluster restore" command.
//
// Without --signature, the command writes a recovery plan for the operators to sign offline. With their signatures,
// it executes that plan on the stopped node.
func RestoreCommand(a *cli.App) *cobra.Command {
	var flags recoveryFlags
	var reinstatedMembers, reinstatedClients []string
	var highestKnownIndex uint64
	c := &cobra.Command{
		Use:   "restore BACKUP --plan FILE",
		Short: "restore the cluster from a backup when all logs are lost or unusable",
		Long: `Restores a cluster from a backup when no member can start from its own log, because
all logs are lost, damaged, or contain an entry that stops every node.

You need the members' data directories (except the logs) and seal secrets. A threshold
of members must also still have their shares. Otherwise, devices can only be provisioned
again from files (docs/repair/repair-shares.md). Stop all members, then:

1. On each member, write a recovery plan with --plan FILE. This fails if the backup is
   damaged, belongs to another cluster or does not list this node as a member, or if
   any member responds. If this node knows of log entries that are not in the backup,
   you must pass --accept-loss to discard them. The plan shows how many there are.
2. Choose the plan that discards the most entries. Have the required number of
   operators sign it on their own machines (nodectl approve PLAN --out SIGNATURE). They
   must compare the hash that it shows with the one from nodectl cluster backup inspect.
3. On every remaining member, run the command with the same backup, the plan and one
   --signature per operator. Then start the members. The cluster is unavailable until
   a quorum is running.

In step 3, a member that knows of more log entries rejects the plan and prints a value
for --known. Write a new plan with that value, on a node that has already executed the
old plan if there is one.

If BACKUP is a directory, step 1 uses the newest backup there, and step 3 uses the
backup that the plan specifies.

The current operators, policy and node keys are preserved. Clients that this node knows
were removed stay removed, and other clients do not regain revoked permissions or
replaced issuer keys, unless you pass their names to --client-back in step 1.

Deletions that are pending in the backup get a new waiting period of at least a day.
The plan lists those keys. To keep one, run nodectl key undelete.

Keys created after the backup disappear from the cluster, and devices quarantine their
copies (nodectl device quarantine). Keys deleted since the backup return, and all keys
revert to their settings in the backup. The plan names the changes that the other
backups and this node's records show, and the output ends with the commands that repeat
them. Join tokens and open ceremonies are cancelled. If there was a reshare after the
backup, the newer shares stay active. The old log is kept in the data directory as
raft-before-INCARNATION.`,
		Example: `  nodectl cluster restore custodians.backup --config /etc/keycustodian/config.yaml ` +
			`--accept-loss --reason "all logs lost" --plan plan.json
  nodectl approve plan.json --out alice.sig
  nodectl cluster restore custodians.backup --config /etc/keycustodian/config.yaml ` +
			`--plan plan.json --signature alice.sig`,
		Args: cobra.ExactArgs(1),
		RunE: func(c *cobra.Command, args []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			var query backupfile.Query
			if len(flags.signatureFiles) > 0 && userfile.IsDir(args[0]) {
				// Select the backup that the operators approved, even if the directory has a newer one.
				_, signed, err := operatorcmd.ReadPlan(ctx, a, flags.planPath)
				if err != nil {
					return err
				}
				query.IsExact = true
				query.Match = func(f backupfile.File) bool {
					return signed.Restore != nil && f.Hash == signed.Restore.Backup
				}
			}
			path, err := backupfile.SelectNewest(ctx, a, args[0], query)
			if err != nil {
				return err
			}
			// ReadBackupPartial leaves most keys on disk, so the file must remain open during the restore.
			b, closeFile, err := backupfile.Open(ctx, a.StartProgress, path, fsm.ReadBackupPartial)
			if err != nil {
				return err
			}
			defer closeFile()

			if len(flags.signatureFiles) == 0 {
				options := node.RestoreOptions{
					Lost: flags.lost, Reason: flags.reason, AcceptLoss: flags.acceptLoss, Known: highestKnownIndex,
					Back: reinstatedMembers, ClientsBack: reinstatedClients, BackupDir: filepath.Dir(path),
				}
				return createPlan(ctx, a, c, &flags, func(s *node.Stopped) (*node.RecoveryPlan, error) {
					return s.PlanRestore(ctx, b, options)
				})
			}

			// These flags determine the contents of a plan, which cannot change once it is signed.
			reinstates := len(reinstatedMembers) > 0 || len(reinstatedClients) > 0
			declaresLoss := len(flags.lost) > 0 || flags.acceptLoss || highestKnownIndex > 0
			if reinstates || declaresLoss || flags.reason != "" {
				return cli.UsageErrorf("--signature cannot be combined with --lost, --accept-loss, --known, --back, " +
					"--client-back or --reason: the signed plan already specifies them")
			}
			return executePlan(ctx, a, c, &flags, planExecutor{
				promptFormat: "this node will replace its log with the backup " +
					"and begin a new generation of the cluster (incarnation %d)",
				nextSteps: "do the same on every remaining member, start them all, " +
					"then run nodectl cluster refresh and nodectl cluster status",
				hintSuffix: "; if a quorum of members has already executed the plan, keep this node stopped " +
					"until the command succeeds. Otherwise they will overwrite its log",
				execute: func(s *node.Stopped, plan *node.RecoveryPlan, approvals []fsm.Approval) error {
					// The plan may come from another member, so print what only this node knows.
					for _, note := range s.NotesOn(plan, b) {
						a.Infof("%s", note)
					}
					return s.Restore(ctx, plan, approvals, b)
				},
			})
		},
	}
	flags.register(c)
	c.Flags().StringSliceVar(&reinstatedMembers, "back", nil,
		"reinstate a `MEMBER` that was removed after the backup; repeatable")
	c.Flags().StringSliceVar(&reinstatedClients, "client-back", nil,
		"restore the permissions of client `NAME`, which was removed or restricted after the backup; repeatable")
	c.Flags().Uint64Var(&highestKnownIndex, "known", 0,
		"newest log `ENTRY` that another member knows of, as printed when that member rejected the plan")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}
