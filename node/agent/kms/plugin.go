package kms

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/custodian"
)

// statusTimeout leaves time to respond within kube-apiserver's default timeout of three seconds.
const statusTimeout = 2 * time.Second

// plugin implements the Kubernetes KMS v2 service for one key.
//
// kube-apiserver derives the keys for its data in etcd from a random seed, which the plugin encrypts. It polls Status
// for the active version of the key, and generates a new seed when that version changes. The plugin activates a
// version only after a self-test, in which the version encrypts and decrypts a random value. It never reverts to an
// older version.
type plugin struct {
	custodian custodian.Custodian
	config    Config
	selfTest  selfTestState

	mu     sync.Mutex // guards active
	active version    // the version that Status reports and Encrypt uses; zero if there is none yet
}

// status implements the Status method. keyID identifies the version to encrypt with, and health is either "ok" or the
// description of a problem.
//
// If status fails, kube-apiserver soon stops writing to etcd. If status only reports a problem in health, writes
// continue with the current seed. Once a version is active, a temporary error is therefore reported in health.
//
// Status is called thousands of times a day, and each key operation counts against the client's limits and produces
// an audit record. For that reason, status only looks up the key, unless a self-test is due.
func (p *plugin) status(ctx context.Context) (health, keyID string, err error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	advanceErr, err := p.refreshVersion(ctx)
	active := p.activeVersion()
	switch {
	case err != nil:
		if active.isZero() || !toStatus(err).isTemporary() {
			return "", "", err
		}
		health = toStatus(err).text
	case advanceErr != nil:
		health = toStatus(advanceErr).text
	default:
		health = "ok"
	}
	return health, custodian.Ref(p.config.Key, active.Number), nil
}

// refreshVersion activates the newest enabled version, or else checks that the active version is still usable.
// It returns at most one of two errors:
//
//   - advanceErr is a warning: a newer version could not be activated, but the active version remains usable.
//   - err means that no version could be confirmed as usable.
func (p *plugin) refreshVersion(ctx context.Context) (advanceErr, err error) {
	key, err := p.custodian.Key(ctx, p.config.Key)
	active := p.activeVersion()
	if err != nil && !active.isZero() && toStatus(err).code == notFound {
		// The key once existed, so the cluster may have been restored from a backup that predates it.
		return nil, statusErrorf(notFound, "%s; %s", toStatus(err).text, hints.For(cause.KMSKeyLost, active.Number))
	}
	if err != nil {
		return nil, err
	}
	if next := newestUsable(key); next.Number > active.Number {
		advanceErr = p.advance(ctx, next)
		if advanceErr == nil {
			return nil, nil
		}
		if active.isZero() {
			return nil, advanceErr // not just a warning, because there is no version to fall back to
		}
	}

	// The active version is unchanged, so check that it still works.
	if err := active.checkUsable(key); err != nil {
		return nil, err
	}
	if active.isZero() {
		return nil, statusErrorf(failedPrecondition, "key %s has no usable version: %s", p.config.Key,
			hints.For(cause.KMSNoVersion))
	}
	if advanceErr != nil {
		return advanceErr, nil
	}
	if p.selfTest.needsRetest.Load() { // an Encrypt or Decrypt request has failed
		return nil, p.runSelfTest(ctx, active)
	}
	return nil, nil
}

// advance makes next the active version, after testing it and saving it in the state file.
func (p *plugin) advance(ctx context.Context, next version) error {
	if err := p.runSelfTest(ctx, next); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if next.Number <= p.active.Number { // a concurrent call has already advanced
		return nil
	}
	if err := p.saveState(next); err != nil {
		return err
	}
	p.active = next
	return nil
}

func (p *plugin) activeVersion() version {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.active
}

// newestUsable returns the newest enabled version of key, or the zero version if there is none.
func newestUsable(key api.Key) (newest version) {
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled && v.Number > newest.Number {
			newest = version{v.Number, v.CreatedAt}
		}
	}
	return newest
}

// encryptAndVerify encrypts plaintext and checks that the result decrypts correctly, because all the data in etcd
// may depend on it.
func (p *plugin) encryptAndVerify(ctx context.Context, v version, plaintext []byte) ([]byte, error) {
	ref := custodian.Ref(p.config.Key, v.Number)
	encrypted, err := p.custodian.Encrypt(ctx, ref, plaintext, nil)
	if err != nil {
		return nil, err
	}
	if err := p.verifyDecryption(ctx, ref, encrypted.Ciphertext, plaintext); err != nil {
		return nil, err
	}
	return encrypted.Ciphertext, nil
}

func (p *plugin) verifyDecryption(ctx context.Context, ref string, ciphertext, plaintext []byte) error {
	decrypted, err := p.custodian.Decrypt(ctx, ref, ciphertext, nil)
	defer clear(decrypted)
	if err != nil {
		return err
	}
	if !bytes.Equal(decrypted, plaintext) {
		return statusErrorf(internal,
			"self-test failed: key %s did not decrypt a test value to the original plaintext: %s", ref,
			hints.For(cause.KMSSelfTestFailed))
	}
	return nil
}

// encrypt implements the Encrypt method, and wipes plaintext. It uses the version that Status last reported, as
// kube-apiserver requires.
func (p *plugin) encrypt(ctx context.Context, plaintext []byte) (ciphertext []byte, keyID string, err error) {
	defer clear(plaintext)
	if p.activeVersion().isZero() {
		// No Status request has succeeded yet. Calling status activates the first version.
		if _, _, err := p.status(ctx); err != nil {
			return nil, "", err
		}
	}
	active := p.activeVersion()
	ciphertext, err = p.encryptAndVerify(ctx, active, plaintext)
	p.selfTest.recordOutcome(err)
	return ciphertext, custodian.Ref(p.config.Key, active.Number), err
}

// decrypt implements the Decrypt method. It accepts only versions of the configured key. keyID comes from etcd, and
// whoever can write to etcd must not be able to select another key that the plugin has permission to use.
func (p *plugin) decrypt(ctx context.Context, ciphertext []byte, keyID string) ([]byte, error) {
	name, number, err := custodian.ParseRef(keyID)
	if err != nil || number == 0 || name != p.config.Key {
		return nil, statusErrorf(invalidArgument,
			"the data was encrypted with key %.140q, but this plugin serves key %s: configure a provider for each key",
			keyID, p.config.Key)
	}
	plaintext, err := p.custodian.Decrypt(ctx, keyID, ciphertext, nil)
	if err != nil {
		p.selfTest.recordOutcome(err)
		return nil, withDecryptHint(err)
	}
	return plaintext, nil
}
