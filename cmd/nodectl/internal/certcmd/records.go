package certcmd

import (
	"context"
	"errors"
	"fmt"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
)

// The cluster records what each key has issued and revoked. This file reads and extends those records. Until the
// cluster is upgraded to command version 15 it has none, and its nodes may not even have the routes.

// A callFunc sends a request to the cluster, like [cli.Session.Call].
type callFunc func(ctx context.Context, route string, request, response any) error

// record submits a signed certificate or CRL, which must happen before anybody receives it.
func (k *signer) record(ctx context.Context, a *cli.App, request api.KeySignedRequest) error {
	request.Key = k.ref()
	var response api.KeySignedResponse
	if err := k.call(ctx, api.KeySigned, request, &response); err != nil && !retry.IsUnknownRoute(err) {
		return fmt.Errorf("nothing was written, because the cluster has not confirmed its record: %w", err)
	}
	if !response.Recorded {
		a.Infof("warning: the cluster records no certificates or CRLs until you run nodectl cluster upgrade, " +
			"so keep this file")
	}
	return nil
}

var errEndlessPages = errors.New("invalid response from the node: its pages do not advance")

// fetchPages passes each page of a key's records to add, which returns the start of the next page, or "" at the end.
func fetchPages[Page any](ctx context.Context, call callFunc, route, ref string, add func(*Page) (next string)) error {
	for query := (api.CAQuery{Key: ref}); ; {
		var page Page
		if err := call(ctx, route, query, &page); err != nil && !retry.IsUnknownRoute(err) {
			return err
		}
		next := add(&page)
		if next == "" {
			return nil
		}
		if next <= query.Start {
			return errEndlessPages
		}
		query.Start = next
	}
}

// fetchIssued returns the records of all certificates that any version of the key has issued.
func fetchIssued(ctx context.Context, call callFunc, ref string) ([]api.IssuedCertificate, error) {
	all := []api.IssuedCertificate{}
	err := fetchPages(ctx, call, api.KeyIssued, ref, func(page *api.IssuedCertificates) string {
		all = append(all, page.Certificates...)
		return page.Next
	})
	return all, err
}

// fetchRevocations returns the first page of the key's revocations, with the entries of all pages. If they change in
// between, the first page's revision is outdated, so the cluster refuses a CRL that is built from the result.
func (k *signer) fetchRevocations(ctx context.Context) (*api.Revocations, error) {
	var all *api.Revocations
	err := fetchPages(ctx, k.call, api.KeyRevocations, k.ref(), func(page *api.Revocations) string {
		if all == nil {
			all = page
		} else {
			all.Entries = append(all.Entries, page.Entries...)
		}
		return page.Next
	})
	return all, err
}

// storedList returns the revocations as a list for the CRL of the given version.
func storedList(stored *api.Revocations, version uint32) (*crl.List, error) {
	list, err := crl.NewStored(stored.LastNumber, stored.LastIssuedAt, stored.Extensions)
	for i := 0; err == nil && i < len(stored.Entries); i++ {
		err = list.AddStored(stored.Entries[i].Entry, stored.Entries[i].Version != version)
	}
	if err != nil {
		return nil, fmt.Errorf("invalid revocations from the node: %w", err)
	}
	return list, nil
}
