// Package unusable keeps the protocols of the agent from telling a program that a key is missing or
// disabled, if only a node without a majority says so. They see that in a key or a list that they
// have looked up, so no node has refused anything.
package unusable

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/node/api"
)

// CheckStaleVersion is for a key that a node without a majority has shown. It returns an error that says to
// try again if ref is NAME@VERSION, and that version is not enabled.
func CheckStaleVersion(key api.Key, ref string) error {
	for _, v := range key.Versions {
		if v.State != api.VersionEnabled && ref == refOf(key, v.Number) {
			return &api.Error{Code: api.CodeNoQuorum, Hint: "try again, or bring the other nodes back",
				Message: fmt.Sprintf("%s is %s as far as a node without a majority knows", ref, v.State)}
		}
	}
	return nil
}

// ConfirmWithQuorum is called before a program is told that NAME or NAME@VERSION cannot be used. It returns an
// error that says to try again if no majority confirms that. show is Custodian.Key.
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
