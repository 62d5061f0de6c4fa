package keycmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

func keyDelete(a *cli.App) *cobra.Command {
	var after time.Duration
	c := &cobra.Command{
		Use: "delete NAME", Short: "destroy a key, or some of its versions, after a wait", Args: cobra.ExactArgs(1),
		Long: `Destroys a key in every device and deletes the wrapped key, after a waiting period of 7
days, unless the cluster's policy or --after sets another. Until then, key undelete
cancels the deletion. Only the time in which the cluster runs counts, and key show
prints what is left. A period of less than a minute, even from the policy, is treated
as immediate and requires confirmation or --yes. Old disks and backups are not erased.
The name of a destroyed key cannot be reused. Under dual control, an operator's deletion
needs approval, so use key disable in an emergency.

The key stops working immediately, not at the end of the period. A warning reports who
last used it, which you can check beforehand with key show. During the period, cluster
status warns if clients still request the key. A program that rarely needs it, such as
only at startup, may go unnoticed. Disable such a key first, or choose a longer period.

NAME selects all versions, NAME@2 selects one, and NAME@1-40 or NAME@1-3,7 selects
several. Approvers review a range as one change. A range must end before the newest
version. Versions that are already deleted keep their waiting periods, so it is safe to
repeat the command.`,
		Example: `  nodectl key delete old --after 24h
  nodectl key delete old@1 --after 0s --yes
  nodectl key delete db/tables@1-40`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := checkKeyOrRanges(args[0]); err != nil {
				return err
			}
			if after < 0 || after > fsm.MaxDeleteWait {
				return usage.Errorf("--after must be between 0 and %s", words.Duration(fsm.MaxDeleteWait))
			}

			waitSeconds := int64(after / time.Second)
			return a.WithSession(c, func(ctx context.Context, s *cli.Session) error {
				ref, err := narrowRanges(ctx, s, args[0])
				if err != nil || ref == "" { // ref is empty if no version is left to delete
					return err
				}
				if !c.Flags().Changed("after") {
					policy, err := retry.FetchConfirmedPolicy(ctx, s.Client)
					if err != nil {
						return err
					}
					waitSeconds = policy.DeleteAfterSeconds
				}
				return confirmAndDelete(ctx, a, s, ref, waitSeconds)
			})
		},
	}
	cli.RetentionVar(c.Flags(), &after, "after",
		"`DURATION` to wait before destroying the key; by default set by the cluster's policy")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not prompt for confirmation")
	return c
}

// confirmAndDelete prints the consequences of deleting ref, prompts for confirmation if necessary, and requests the
// deletion. The key or versions are destroyed after waitSeconds, unless the deletion is cancelled first.
func confirmAndDelete(ctx context.Context, a *cli.App, s *cli.Session, ref string, waitSeconds int64) error {
	for _, effect := range DescribeDeletionEffects(ctx, s.Call, ref) {
		a.Infof("warning: %s", effect)
	}

	// The user should see who last used the key before a prompt or a wait for approvals. If there is neither, that
	// query follows the deletion request, so that a slow member cannot use up the command's timeout.
	var uses *api.LastUses
	reportUses := sync.OnceFunc(func() { uses = reportLastUses(ctx, s, ref) })
	if a.IsInteractive() && !a.Yes {
		reportUses()
	}
	approval := s.ApprovalFor(ctx)
	approval.Progress = func(p api.Pending) {
		reportUses()
		s.ReportPending(ctx, p)
	}

	// A script has to confirm only a deletion that leaves no time to cancel it.
	const minSecondsToCancel = 60
	immediate := waitSeconds < minSecondsToCancel
	if a.IsInteractive() || immediate {
		if err := a.Confirm(ctx, DeletionWarning(ref, immediate)); err != nil {
			return err
		}
	}

	// The request specifies the waiting period, so that a concurrent policy change cannot alter it.
	var key api.Key
	request := api.KeyDeleteRequest{Key: ref, AfterSeconds: &waitSeconds}
	err := s.Call(client.WithApproval(ctx, approval), api.KeyDelete, request, &key)
	if err == nil || errors.Is(err, &api.Error{Code: api.CodeUnapproved}) {
		reportUses()
	}
	if err != nil {
		return err
	}
	if !immediate {
		// Defer this note so that it follows the list of versions, which can be long.
		defer a.Infof("to cancel the deletion, run nodectl key undelete %s", ref)
	}
	return showKeyWithUses(a, key, uses)
}

// DeletionWarning returns the text that a user confirms before the key or versions in ref are deleted. immediate
// means that there is no waiting period in which to cancel the deletion.
func DeletionWarning(ref string, immediate bool) string {
	what, when := "every version of key "+ref, "after the waiting period"
	if _, ranges := fsm.CutVersionRanges(ref); ranges != "" {
		what = "each of the key versions " + ref
	} else if strings.Contains(ref, "@") {
		what = "key version " + ref
	}
	if immediate {
		when = "now, with no time to cancel"
	}
	return fmt.Sprintf("%s will be permanently destroyed %s: it can never sign again, "+
		"and data that only it can decrypt will be lost", what, when)
}

// checkKeyOrRanges validates a reference of the form NAME, NAME@VERSION or NAME@RANGES, such as db@1-3,7.
func checkKeyOrRanges(ref string) error {
	ref, ranges := fsm.CutVersionRanges(ref)
	if err := cli.CheckKeyRef(ref); err != nil || ranges == "" {
		return err
	}
	// The key's newest version is not known yet, so check only that the ranges are well formed.
	if err := ranges.CheckBelow(math.MaxUint64); err != nil {
		return usage.Errorf("%s", err.Message)
	}
	return nil
}

// narrowRanges reduces NAME@RANGES to the versions that are currently enabled or disabled, so that the prompt, the
// approvals and the suggested undelete command name exactly what is deleted. If there are no such versions, it
// prints the key and returns "". It returns ref unchanged if ref has no ranges or the caller may not look up the
// key.
func narrowRanges(ctx context.Context, s *cli.Session, ref string) (string, error) {
	name, ranges := fsm.CutVersionRanges(ref)
	if ranges == "" {
		return ref, nil
	}

	// A stale read, from a node with outdated state, could select the wrong versions.
	var key api.Key
	ctx, checkStale := retry.TrackStaleReads(ctx)
	if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: name}, &key); isPermissionDenied(err) {
		return ref, nil
	} else if err != nil {
		return "", err
	}
	if err := checkStale(); err != nil {
		return "", err
	}
	if err := ranges.CheckBelow(uint64(key.Newest)); err != nil {
		return "", &api.Error{Code: api.CodeWrongState, Message: err.Message, Hint: "see nodectl key show " + name}
	}

	live := slices.DeleteFunc(slices.Clone(key.Versions),
		func(v api.KeyVersion) bool { return !describe.IsLiveVersion(v) })
	var numbers []uint64
	for _, v := range live {
		if ranges.Has(uint64(v.Number)) {
			numbers = append(numbers, uint64(v.Number))
		}
	}
	if len(numbers) == 0 {
		s.App.Infof("no version of %s is left to delete; "+
			"to change the waiting period of a pending deletion, run nodectl key undelete first", ref)
		return "", showKey(s.App, key)
	}
	if len(numbers) > 1 && len(numbers) == len(live) { // DescribeDeletionEffects covers a single last version
		s.App.Infof("warning: these are the last versions: without them %s cannot be used or rotated", name)
	}
	ref = name + "@" + string(fsm.FormatVersionRanges(numbers))
	return ref, checkKeyOrRanges(ref)
}
