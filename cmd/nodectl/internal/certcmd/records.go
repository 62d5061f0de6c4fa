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

// fetchIssued returns the records of all certificates that any version of the key has issued.
func fetchIssued(ctx context.Context, call callFunc, ref string) ([]api.IssuedCertificate, error) {
	all := []api.IssuedCertificate{}
	for query := (api.CAQuery{Key: ref}); ; {
		var page api.IssuedCertificates
		if err := call(ctx, api.KeyIssued, query, &page); err != nil && !retry.IsUnknownRoute(err) {
			return nil, err
		}
		all = append(all, page.Certificates...)
		if page.Next == "" {
			return all, nil
		} else if page.Next <= query.Start {
			return nil, errEndlessPages
		}
		query.Start = page.Next
	}
}

// fetchRevocations returns the first page of the key's revocations, with the entries of all pages. If they change in
// between, the first page's revision is outdated, so the cluster refuses a CRL that is built from the result.
func (k *signer) fetchRevocations(ctx context.Context) (*api.Revocations, error) {
	var all *api.Revocations
	for query := (api.CAQuery{Key: k.ref()}); ; {
		var page api.Revocations
		if err := k.call(ctx, api.KeyRevocations, query, &page); err != nil && !retry.IsUnknownRoute(err) {
			return nil, err
		}
		if all == nil {
			all = &page
		} else {
			all.Entries = append(all.Entries, page.Entries...)
		}
		if page.Next == "" {
			return all, nil
		} else if page.Next <= query.Start {
			return nil, errEndlessPages
		}
		query.Start = page.Next
	}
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
