package operator

import (
	"context"
	"crypto"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plainkey"
	"github.com/keycustodian/keycustodian/internal/pki/certs"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// KeyImport is an import of private keys, as the versions of one key.
type KeyImport struct {
	// Request has the name, the settings of a new key, and the terms. Keys is ignored. Only AES and HMAC need Type.
	Request  api.PrivateImportRequest
	Versions []PrivateVersion // ascending
	NoWait   bool             // return once the keys of one ceremony are sent
}

// PrivateVersion is one version of a [KeyImport].
type PrivateVersion struct {
	Number uint32 // from 1
	// Key is an *rsa.PrivateKey, *ecdsa.PrivateKey, ed25519.PrivateKey, *mldsa.PrivateKey or keyblob.PrivateKey, or a
	// *[hsm.Secret] with an AES or HMAC key. It stays the caller's, who wipes it.
	Key   crypto.PrivateKey
	Chain []*x509.Certificate // optional; the key's own certificate comes first
}

type plainVersion struct {
	plainkey.Key
	number uint32
	chain  certs.Chain
}

// in returns the version as a key in the cluster has it, or the zero value.
func (v plainVersion) in(key api.Key) api.KeyVersion {
	for _, here := range key.Versions {
		if here.Number == v.number && here.Imported == v.Source.String() {
			return here
		}
	}
	return api.KeyVersion{}
}

// ImportKey imports the versions that the cluster lacks, in ceremonies of up to [fsm.MaxImportKeys]. It opens and
// approves each, encrypts the keys to the one node that wraps them, and waits for the end. Then it checks that the
// cluster shows every version, and stores their chains. If that node's host needs the DKEK and the request does not
// name it, the question is [TopicDKEKHost].
//
// With NoWait it returns a pending ceremony instead of the key, as long as a version is missing. After that ceremony,
// or after an interruption, the same call does what is left.
func (op *Operator) ImportKey(ctx context.Context, q KeyImport) (_ api.Key, pending *api.Ceremony, _ error) {
	request := q.Request
	if len(q.Versions) == 0 {
		return api.Key{}, nil, invalid("there is no version to import")
	}
	var versions []plainVersion
	for _, v := range q.Versions {
		plain, release, err := plainkey.Borrow(v.Key, hsm.KeyType(request.Type))
		defer release()
		if err != nil {
			return api.Key{}, nil, invalid("version %d: %w", v.Number, err)
		}
		request.Type, versions = string(plain.Type), append(versions, plainVersion{plain, v.Number, v.Chain})
	}
	var key api.Key
	answer, err := op.client.Do(op.traced(ctx), api.KeyShow, api.KeyQuery{Key: request.Name}, &key)
	if err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return api.Key{}, nil, err
	} else if err == nil && answer.StateAge != 0 {
		return api.Key{}, nil, retry.Unconfirmed()
	}
	imported := func(v plainVersion) bool { return !v.in(key).Gone() && v.in(key).Number != 0 }
	left := slices.DeleteFunc(slices.Clone(versions), imported)
	further := api.PrivateImportRequest{ // without the settings of a key
		Name: request.Name, Type: request.Type, Node: request.Node, CeremonyTerms: request.CeremonyTerms,
	}
	if here := len(versions) - len(left); here > 0 {
		op.say("%s imported already, and the key keeps its settings", words.Count(here, "version is", "versions are"))
		request = further
	}
	for batch := range slices.Chunk(left, fsm.MaxImportKeys) {
		opened, err := op.sendKeys(ctx, request, batch)
		if err != nil {
			return api.Key{}, nil, err
		}
		if q.NoWait {
			return api.Key{}, &opened, nil
		}
		if _, err := op.WaitFor(ctx, opened, api.CeremonyDone); err != nil {
			return api.Key{}, nil, err
		}
		request = further
	}
	key, err = op.finishImport(ctx, request.Name, versions)
	return key, nil, err
}

// sendKeys opens a ceremony for some versions, and encrypts them to its recipient, whose node key is pinned.
func (op *Operator) sendKeys(ctx context.Context, q api.PrivateImportRequest, batch []plainVersion) (
	api.Ceremony, error,
) {
	keys := make([]plainkey.Key, len(batch))
	q.Keys = make([]api.ImportedKey, len(batch))
	for i, v := range batch {
		keys[i], q.Keys[i] = v.Key, api.ImportedKey{Version: v.number, Source: v.Source.String()}
	}
	opened, err := op.openKeyImport(ctx, q)
	if err != nil {
		return opened, err
	}
	o, err := fsm.ParseOpen(opened.Open)
	if err != nil {
		return opened, err
	}
	to, err := trust.RecipientsOf(o)
	if err != nil {
		return opened, err
	}
	sealed, err := plainkey.Seal(to[0].Key, fsm.OpenHash(opened.Open), keys)
	if err == nil {
		_, err = op.client.KeyImportSend(op.traced(ctx), api.PrivateKeysRequest{Ceremony: opened.ID, Sealed: sealed})
	}
	if err != nil {
		err = hints.With("end the ceremony with nodectl ceremony deny "+opened.ID+", and repeat this command", err)
	}
	return opened, err
}

// finishImport checks that the cluster has each version, and stores the chains that it lacks.
func (op *Operator) finishImport(ctx context.Context, name string, versions []plainVersion) (api.Key, error) {
	key, err := op.client.KeyShow(op.traced(ctx), api.KeyQuery{Key: name})
	if err != nil {
		return key, err
	}
	for _, v := range versions {
		ref, here := fmt.Sprintf("%s@%d", name, v.number), v.in(key)
		if here.Number == 0 || !slices.Equal(here.Public, v.Public) {
			return key, hints.With("keep the file, and ask another node with --addr",
				fmt.Errorf("the node does not show %s as this key", ref))
		}
		if here.State != api.VersionEnabled && here.State != api.VersionDisabled {
			return key, hints.With("keep the file; nodectl key undelete "+ref+" brings the version back",
				fmt.Errorf("%s is this key, and is deleted", ref))
		}
		if len(here.HeldBy) < key.Copies {
			op.warn("%s is in %s, and %d are wanted: keep the file",
				ref, words.Count(len(here.HeldBy), "device"), key.Copies)
		}
		if len(v.chain) == 0 || here.Certificate != nil {
			continue
		}
		request := api.KeyCertificateRequest{Key: ref, Chain: v.chain.DER()}
		if key, err = op.client.KeyCertificateSet(op.traced(ctx), request); err != nil {
			return key, hints.With("the key is imported; store its chain with nodectl key certificate set", err)
		}
	}
	return key, nil
}
