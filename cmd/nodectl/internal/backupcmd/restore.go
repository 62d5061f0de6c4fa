package backupcmd

import (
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
		Long: `Restores a cluster from a backup when no member can start from its own log: all logs
are lost, damaged, or hold an entry that stops every node. It takes the data folders
of the members, except their logs, and their seal secrets. As many members as the
threshold says need their shares too: without them only share files can provision a
device again (nodectl dkek reshare --at). Stop all members. Three steps:

1. on each of them, --plan names the file that is written. Refused if the backup
   is damaged or of another cluster, if it does not have this node as a member,
   or if any member answers. Also refused if this node knows of log entries
   that the backup lacks, unless --accept-loss gives them up: the plan says how many.
   The operators, the cluster's policy and the node keys stay the present ones.
   Clients that this node knows to be removed stay removed, and others do not get
   revoked permissions or replaced issuer keys back, unless --client-back names them.
2. as many operators as must approve sign one plan (nodectl approve PLAN --out
   SIGNATURE), wherever their keys are: the plan that gives up most. They compare the
   hash that it shows with that of nodectl cluster backup inspect. A member that
   knows of more entries refuses it in step 3 and says what to give as --known; then
   make a new plan, at a node that has already begun if there is one.
3. on every member that goes on, run the command with the same backup, the plan and
   a --signature for each operator. Then start them: nothing works before a majority runs.

If BACKUP is a directory, step 1 uses the newest backup there, and step 3 the plan's.

Deletions that are pending in the backup get a new waiting period of at least a day.
The plan names those keys: nodectl key undelete keeps them.

Keys made after the backup are gone from the cluster; devices quarantine their copies
(nodectl device quarantine). Keys that were deleted since are back, and so are the
settings that keys had at that time: check them. Join tokens and open ceremonies are
void. If there was a reshare after the backup, the newer shares stay active. The
former log stays next to the new one, as raft-before-INCARNATION in the data folder.`,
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
					Back: reinstatedMembers, ClientsBack: reinstatedClients,
				}
				return createPlan(ctx, a, c, &flags, func(s *node.Stopped) (*node.RecoveryPlan, error) {
					return s.PlanRestore(ctx, b, options)
				})
			}

			// These flags determine the contents of a plan, which cannot change once it is signed.
			reinstates := len(reinstatedMembers) > 0 || len(reinstatedClients) > 0
			declaresLoss := len(flags.lost) > 0 || flags.acceptLoss || highestKnownIndex > 0
			if reinstates || declaresLoss || flags.reason != "" {
				return cli.UsageErrorf("the signed plan says what is lost, and why: give --signature alone")
			}
			return executePlan(ctx, a, c, &flags, planExecutor{
				promptFormat: "this node begins incarnation %d with the backup instead of its log",
				nextSteps: "do the same on every member that goes on, start them, " +
					"then run nodectl cluster refresh and nodectl cluster status",
				hintSuffix: "; if a majority has carried the plan out, keep this node stopped until then, " +
					"or they will overwrite its log",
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
		"`MEMBER` that was removed after the backup, and becomes a member again; repeatable")
	c.Flags().StringSliceVar(&reinstatedClients, "client-back", nil,
		"`NAME` of a client that was removed or restricted after the backup, and gets its rights back; repeatable")
	c.Flags().Uint64Var(&highestKnownIndex, "known", 0,
		"newest log `ENTRY` that another member knows of, from its refusal")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}
