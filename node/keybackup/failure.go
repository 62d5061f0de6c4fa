package keybackup

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
)

// call sends a request to the cluster. It sets im.aborted after a failure that would affect the other keys too.
func (im *importer) call(ctx context.Context, route string, request, response any) error {
	err := im.cluster(ctx, route, request, response)
	if err != nil && !isKeySpecific(err) {
		im.aborted = true
	}
	return err
}

func isKeySpecific(err error) bool {
	refused, ok := errors.AsType[*api.Error](err)
	if !ok {
		return false
	}
	switch refused.Code {
	case api.CodeBadRequest, api.CodeNotFound, api.CodeExists, api.CodeNotAllowed, api.CodeConflict, api.CodeTooMany,
		api.CodeWrongState, api.CodeUnapproved, api.CodeTooLarge, api.CodeUnsupported, api.CodeDevice:
		return true
	}
	return false
}

// recordFailure records an error for version n of a key, or for the whole key if n is 0. im.failure retains the first
// error, unless a later one is an ErrForged or aborts the import.
func (im *importer) recordFailure(name string, n uint64, err error) {
	forged := errors.Is(err, ErrForged)
	if im.kcv == (dkek.KCV{}) && errors.Is(err, &api.Error{Code: api.CodeConflict}) { // the cluster has another DKEK
		im.aborted = true
	}
	if forged {
		im.note(name, n, "do not use it: %v", err)
	} else if !im.aborted {
		im.leaveOut(name, n, "%v", err)
	}
	if im.failure == nil || forged || im.aborted {
		im.failure = fmt.Errorf("%s of the backup: %w", Item{Key: name, Version: n}.name(), err)
	}
}
