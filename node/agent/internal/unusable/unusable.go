// Package unusable prevents the agent's protocols from reporting a key as missing or disabled on the sole evidence of
// a node without a quorum, whose state may be stale. The protocols infer this from metadata that they have looked up,
// so no node has checked and refused the operation itself.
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
			return &api.Error{Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back",
				Message: fmt.Sprintf("%s is %s as far as a node without a majority knows", ref, v.State)}
		}
	}
	return nil
}

// ConfirmWithQuorum should be called before reporting that ref, which is NAME or NAME@VERSION, cannot be used. It looks
// up the version with getKey, which is Custodian.Key. If that fails with a retryable API error, for example because
// there is no quorum, it returns the error. Otherwise it returns nil.
func ConfirmWithQuorum(ctx context.Context, getKey func(context.Context, string) (api.Key, error), ref string) error {
	key, err := getKey(ctx, ref)
	if err == nil && !strings.Contains(ref, "@") {
		_, err = getKey(ctx, refOf(key, key.Newest))
	}
	if apiErr := (*api.Error)(nil); errors.As(err, &apiErr) && apiErr.Code.Exit() == api.ExitRetry {
		return err
	}
	return nil
}

func refOf(key api.Key, version uint32) string { return fmt.Sprintf("%s@%d", key.Name, version) }
