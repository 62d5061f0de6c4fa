// Package unusable prevents the agent from reporting a key as missing or disabled on the basis of stale state.
//
// The agent serves the cluster's keys to other programs. Its protocol handlers look up a key's metadata at a node, and
// may refuse a request on that evidence alone. A node without a quorum may not know that the key has since been
// created or enabled, so the program should receive a retryable error instead of a permanent one.
package unusable

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// CheckStaleVersion checks a key that came from a node without a quorum. It returns a retryable error if ref is
// NAME@VERSION and key lists that version as not enabled.
func CheckStaleVersion(key api.Key, ref string) error {
	for _, v := range key.Versions {
		if v.State != api.VersionEnabled && ref == refOf(key, v.Number) {
			return &api.Error{Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back online",
				Message: fmt.Sprintf("%s is %s according to a node that has no quorum and may be out of date",
					ref, v.State)}
		}
	}
	return nil
}

// ConfirmWithQuorum should be called before reporting that ref, which is NAME or NAME@VERSION, cannot be used. It looks
// up the version with getKey, the agent's key lookup, which applies [CheckStaleVersion] if there is no quorum. It
// returns the lookup's error if that is a retryable API error. Otherwise it returns nil, and the refusal is justified.
func ConfirmWithQuorum(ctx context.Context, getKey func(context.Context, string) (api.Key, error), ref string) error {
	key, err := getKey(ctx, ref)
	if err == nil && !strings.Contains(ref, "@") {
		// CheckStaleVersion ignores a bare NAME, so repeat the lookup with an explicit version.
		_, err = getKey(ctx, refOf(key, key.Newest))
	}
	var apiErr *api.Error
	if errors.As(err, &apiErr) && apiErr.Code.Exit() == api.ExitRetry {
		return err
	}
	return nil
}

func refOf(key api.Key, version uint32) string { return fmt.Sprintf("%s@%d", key.Name, version) }
