package keycmd

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

func keyDelete(a *cli.App) *cobra.Command {
	var after time.Duration
	c := &cobra.Command{
		Use: "delete NAME", Short: "destroy a key, or some of its versions, after a wait", Args: cobra.ExactArgs(1),
		Long: `Destroys a key in every device and deletes the wrapped key, after a waiting period: 7
days, unless the cluster's policy or --after says otherwise. Until then key undelete
cancels the deletion. A wait of less than a minute counts as none, also if it comes
from the policy: then the command asks you, or needs --yes. Old disks and backups are
not erased. The name of a destroyed key cannot be used again.

The key stops working at once, not when the wait ends. A warning says who used it
last, and key show says so beforehand. During the wait, cluster status warns if the
key is still asked for. A program that needs it less often, as at its start, may
not ask in that time: disable such a key first, or choose a longer wait.

NAME is all versions, NAME@2 is one, NAME@1-40 and NAME@1-3,7 are several. A range
is one change, which approvers review once. It must end before the newest version.
Versions that are deleted already keep their waits, so you can repeat the command.`,
		Example: `  nodectl key delete old --after 24h
  nodectl key delete old@1 --after 0s --yes
  nodectl key delete db/tables@1-40`,
		RunE: func(c *cobra.Command, args []string) error {
			if err := checkKeyOrRanges(args[0]); err != nil {
				return err
			}
			if after < 0 || after > fsm.MaxDeleteWait {
				return cli.UsageErrorf("--after is between 0 and %s", words.Duration(fsm.MaxDeleteWait))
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
	cli.SecondsVar(c.Flags(), &after, "after", 0, "the wait, a `DURATION`; by default the cluster's policy")
	c.Flags().BoolVar(&a.Yes, "yes", false, "do not ask")
	return c
}

// confirmAndDelete prints the consequences of deleting ref, prompts for confirmation if necessary, and requests the
// deletion. The key or versions are destroyed after waitSeconds, unless the deletion is cancelled first.
func confirmAndDelete(ctx context.Context, a *cli.App, s *cli.Session, ref string, waitSeconds int64) error {
	if effect := DescribeDeletionEffect(ctx, s.Call, ref); effect != "" {
		a.Infof("warning: %s", effect)
	}

	// The user should see who last used the key before a prompt or a wait for approvals. If there is neither, that
	// query follows the deletion request, so that a slow member cannot use up the command's timeout.
	var uses *api.LastUses
	reportUsesFirst := (a.IsInteractive() && !a.Yes) || a.Approval.Wait
	if reportUsesFirst {
		uses = reportLastUses(ctx, s, ref)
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
	if err := s.Call(ctx, api.KeyDelete, api.KeyDeleteRequest{Key: ref, AfterSeconds: &waitSeconds}, &key); err != nil {
		// The last uses still matter if the deletion is only awaiting approvals. With -o json, however, a failed
		// command must print nothing but the error on stderr.
		if !reportUsesFirst && isUnapproved(err) && a.Output != "json" {
			reportLastUses(ctx, s, ref)
		}
		return withRangesHint(ref, err)
	}
	if !reportUsesFirst {
		uses = reportLastUses(ctx, s, ref)
	}
	if !immediate {
		// Defer this note so that it follows the list of versions, which can be long.
		defer a.Infof("nodectl key undelete %s calls it off", ref)
	}
	return showKeyWithUses(a, key, uses)
}

// DeletionWarning returns the text that a user confirms before the key or versions in ref are deleted. immediate
// means that there is no waiting period in which to cancel the deletion.
func DeletionWarning(ref string, immediate bool) string {
	what, when := "every version of key "+ref, "after the wait"
	if _, ranges := fsm.CutVersionRanges(ref); ranges != "" {
		what = "each of the key versions " + ref
	} else if strings.Contains(ref, "@") {
		what = "key version " + ref
	}
	if immediate {
		when = "at once, and cannot be called off"
	}
	return fmt.Sprintf("%s is destroyed for ever %s: what only it can decrypt or sign is lost", what, when)
}

// checkKeyOrRanges validates a reference of the form NAME, NAME@VERSION or NAME@RANGES, such as db@1-3,7.
func checkKeyOrRanges(ref string) error {
	ref, ranges := fsm.CutVersionRanges(ref)
	if err := cli.CheckKeyRef(ref); err != nil || ranges == "" {
		return err
	}
	// The key's newest version is not known yet, so check only that the ranges are well formed.
	if err := ranges.CheckBelow(math.MaxUint64); err != nil {
		return cli.UsageErrorf("%s", err.Message)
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
		s.App.Infof("no version of %s is left to delete; to change the wait of a pending one, undelete it first", ref)
		return "", showKey(s.App, key)
	}
	if len(numbers) > 1 && len(numbers) == len(live) { // DescribeDeletionEffect covers a single last version
		s.App.Infof("warning: these are the last versions: without them %s cannot be used or rotated", name)
	}
	ref = name + "@" + string(fsm.FormatVersionRanges(numbers))
	return ref, checkKeyOrRanges(ref)
}

// withRangesHint adds an upgrade hint to a bad-request error if ref has version ranges. Nodes up to release 0.3.0
// reject even well-formed ranges.
func withRangesHint(ref string, err error) error {
	if _, ranges := fsm.CutVersionRanges(ref); ranges == "" {
		return err
	}
	return hints.WrapIfCode(api.CodeBadRequest,
		"nodes up to 0.3.0 take one version at a time: upgrade them, then run nodectl cluster upgrade", err)
}
