package keybackup

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// call sends a request to the cluster. It sets im.aborted after a failure that would affect the other keys too.
func (im *importer) call(ctx context.Context, route string, request, response any) error {
	err := im.send(ctx, route, request, response)
	if err != nil && !isKeySpecific(err) {
		im.aborted = true
	}
	return err
}

// isKeySpecific reports whether err is a refusal by the cluster after which the other keys can still be imported.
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

// wholeKey replaces the version number in an [Item] that concerns a key rather than one of its versions.
const wholeKey = 0

// recordFailure records an error for one version of a key, or for [wholeKey].
//
// The report lists the version as left out, with two exceptions. A forged version ([ErrForged]) is already in the
// cluster, and gets a note instead. A failure that aborts the import is not listed.
//
// im.failure, which the import returns, retains the first error, unless a later one is one of those exceptions.
func (im *importer) recordFailure(name string, version uint64, err error) {
	forged := errors.Is(err, ErrForged)
	// If nothing in the backup is wrapped under the cluster's DKEK, a conflict means that the DKEKs differ, so the
	// cluster would refuse every other key too.
	noMatchingDKEK := im.clusterKCV == (dkek.KCV{})
	if noMatchingDKEK && errors.Is(err, &api.Error{Code: api.CodeConflict}) {
		im.aborted = true
	}
	if forged {
		im.addNote(name, version, "do not use this key version: %v", err)
	} else if !im.aborted {
		im.addLeftOut(name, version, "%s", hints.ExplainResponse(err))
	}
	if im.failure == nil || forged || im.aborted {
		im.failure = fmt.Errorf("import %s from the backup: %w", Item{Key: name, Version: version}.name(), err)
	}
}
