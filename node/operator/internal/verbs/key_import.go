package verbs

import (
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/plainkey"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/internal/wire"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// KeyImport describes private keys to import as the versions of one key.
type KeyImport struct {
	Request  api.PrivateImportRequest // the key's name and settings, and the ceremony terms; Keys is ignored
	Versions []PrivateVersion         // in ascending order
	NoWait   bool                     // return once the keys of one ceremony are sent
}

// PrivateVersion is one version of a [KeyImport].
type PrivateVersion struct {
	Number uint32
	Key    crypto.PrivateKey   // the caller is responsible for wiping it
	Chain  []*x509.Certificate // optional; the key's own certificate comes first
}

// plainVersion is a [PrivateVersion] whose plaintext key has been converted to the form that is sealed for a node.
type plainVersion struct {
	plainkey.Key
	number uint32
	chain  certs.Chain
}

// findIn returns the version of key that has v's number and key material, or the zero value. The material is compared
// by its Source, a hash that identifies it without revealing it.
func (v plainVersion) findIn(key api.Key) api.KeyVersion {
	return wire.FindFirst(key.Versions, func(stored api.KeyVersion) bool {
		return stored.Number == v.number && stored.Imported == v.Source.String()
	})
}

// ImportKey imports the versions that the cluster does not have yet, up to [fsm.MaxImportKeys] per ceremony. With
// params.NoWait, it returns a pending ceremony instead of the key for as long as a version is missing.
func (v *Verbs) ImportKey(ctx context.Context, params KeyImport) (_ api.Key, pending *api.Ceremony, _ error) {
	request := params.Request
	if len(params.Versions) == 0 {
		return api.Key{}, nil, session.Invalidf("an import requires at least one key version")
	}
	var versions []plainVersion
	for _, version := range params.Versions {
		plain, release, err := plainkey.Borrow(version.Key, hsm.KeyType(request.Type))
		defer release() // wipes any copy of the key, and is required even after an error
		if err != nil {
			return api.Key{}, nil, session.Invalidf("version %d: %w", version.Number, err)
		}
		request.Type = string(plain.Type)
		versions = append(versions, plainVersion{plain, version.Number, version.Chain})
	}

	// Skip the versions that an earlier call imported.
	var key api.Key
	response, err := v.Client.Do(v.WithTrace(ctx), api.KeyShow, api.KeyQuery{Key: request.Name}, &key)
	if err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return api.Key{}, nil, err
	} else if err == nil && response.StateAge != 0 {
		// The node is out of contact with a quorum, so it may still show a version that has been destroyed.
		return api.Key{}, nil, retry.StaleReadError()
	}
	imported := func(version plainVersion) bool {
		stored := version.findIn(key)
		return !stored.Gone() && stored.Number != 0 // not destroyed, and findIn found a match
	}
	missing := slices.DeleteFunc(slices.Clone(versions), imported)
	followUp := api.PrivateImportRequest{ // only the ceremony that creates the key carries its settings
		Name: request.Name, Type: request.Type, Node: request.Node, CeremonyTerms: request.CeremonyTerms,
	}
	if n := len(versions) - len(missing); n > 0 {
		v.Infof("%s already imported, so the key's settings will not be changed",
			words.Count(n, "version is", "versions are"))
		request = followUp
	}
	for batch := range slices.Chunk(missing, fsm.MaxImportKeys) {
		opened, err := v.sendKeys(ctx, request, batch)
		if err != nil {
			return api.Key{}, nil, err
		}
		if params.NoWait {
			return api.Key{}, &opened, nil
		}
		if _, err := v.WaitFor(ctx, opened, api.CeremonyDone); err != nil {
			return api.Key{}, nil, err
		}
		request = followUp
	}
	key, err = v.finishImport(ctx, request.Name, versions)
	return key, nil, err
}

// sendKeys opens an import ceremony for batch, and sends the keys encrypted to the ceremony's recipient, the node that
// will wrap them. OpenKeyImport verifies that the recipient has the node key that the caller has pinned.
func (v *Verbs) sendKeys(ctx context.Context, q api.PrivateImportRequest, batch []plainVersion) (api.Ceremony, error) {
	keys := make([]plainkey.Key, len(batch))
	q.Keys = make([]api.ImportedKey, len(batch))
	for i, version := range batch {
		keys[i] = version.Key
		q.Keys[i] = api.ImportedKey{Version: version.number, Source: version.Source.String()}
	}
	opened, err := v.OpenKeyImport(ctx, q)
	if err != nil {
		return opened, err
	}
	// opened.Open is the encoded ceremony request, which the approvers sign. It contains the recipient's public key.
	request, err := fsm.ParseCeremonyRequest(opened.Open)
	if err != nil {
		return opened, err
	}
	recipients, err := trust.VerifiedRecipients(request)
	if err != nil {
		return opened, err
	}
	sealed, err := plainkey.Seal(recipients[0].Key, fsm.HashCeremonyRequest(opened.Open), keys)
	if err == nil {
		_, err = v.Client.KeyImportSend(v.WithTrace(ctx), api.PrivateKeysRequest{Ceremony: opened.ID, Sealed: sealed})
	}
	if err != nil {
		err = cause.ImportNotSent.Wrap(err, opened.ID)
	}
	return opened, err
}

// finishImport checks that the cluster has each version, and stores any certificate chains that are missing.
func (v *Verbs) finishImport(ctx context.Context, name string, versions []plainVersion) (api.Key, error) {
	key, err := v.Client.KeyShow(v.WithTrace(ctx), api.KeyQuery{Key: name})
	if err != nil {
		return key, err
	}
	for _, version := range versions {
		ref := fmt.Sprintf("%s@%d", name, version.number)
		stored := version.findIn(key)
		if stored.Number == 0 || !slices.Equal(stored.Public, version.Public) {
			return key, hints.Wrap("keep the key file, and try another node with --addr",
				fmt.Errorf("cannot confirm the import: the node reports %s as missing or as a different key", ref))
		}
		if stored.State != api.VersionEnabled && stored.State != api.VersionDisabled {
			return key, cause.ImportDeleted.Wrap(
				fmt.Errorf("this key was already imported as %s, but that version has been deleted", ref), ref)
		}
		if len(stored.HeldBy) < key.Copies {
			v.Warnf("%s is stored in %s, but should be in %d; %s", ref, words.Count(len(stored.HeldBy), "device"),
				key.Copies, hints.For(cause.ImportFewCopies, name))
		}
		if len(version.chain) == 0 || stored.Certificate != nil {
			continue
		}
		request := api.KeyCertificateRequest{Key: ref, Chain: version.chain.DER()}
		if key, err = v.Client.KeyCertificateSet(v.WithTrace(ctx), request); err != nil {
			return key, cause.ChainNotImported.Wrap(err)
		}
	}
	return key, nil
}
