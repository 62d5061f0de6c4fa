package kms

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/node/agent"
	"github.com/keycustodian/keycustodian/node/api"
)

// statusTimeout leaves time to send an answer: by default kube-apiserver waits 3 s.
const statusTimeout = 2 * time.Second

type plugin struct {
	custodian agent.Custodian
	config    Config
	selfTest  selfTestState

	mu     sync.Mutex
	active version // that the last Status returned
}

// status returns the version to encrypt with, as keyID. health is "ok" or a problem. While
// status returns a keyID, kube-apiserver goes on with the seed that it has, whatever health
// says. After an error it does not.
//
// It is called thousands of times a day, and each use of the key counts against the client's
// limits and has an audit record. So it only looks the key up, unless a proof is due.
func (p *plugin) status(ctx context.Context) (health, keyID string, err error) {
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	advanceErr, err := p.refreshVersion(ctx)
	active := p.activeVersion()
	if err != nil && (active.Number == 0 || !toStatus(err).isTemporary()) {
		return "", "", err
	}
	if err != nil {
		advanceErr = err
	}
	health = "ok"
	if advanceErr != nil {
		health = toStatus(advanceErr).text
	}
	return health, agent.Ref(p.config.Key, active.Number), nil
}

// refreshVersion changes to the newest usable version, or checks that the present one is still there.
// advanceErr is the reason why it did not change to a newer version.
func (p *plugin) refreshVersion(ctx context.Context) (advanceErr, err error) {
	key, err := p.custodian.Key(ctx, p.config.Key)
	active := p.activeVersion()
	if err != nil && active.Number != 0 && toStatus(err).code == notFound {
		return nil, statusErrorf(notFound, "%s; %s", toStatus(err).text, restoreHint("make the key again, and rotate it beyond version %d", active.Number))
	}
	if err != nil {
		return nil, err
	}
	if next := newestUsable(key); next.Number > active.Number {
		advanceErr = p.advance(ctx, next)
		if advanceErr == nil || active.Number == 0 {
			return nil, advanceErr
		}
	}
	if err := active.checkUsable(key); err != nil {
		return nil, err
	}
	if active.Number == 0 {
		return nil, statusErrorf(failedPrecondition, "%s has no usable version: nodectl key enable, or nodectl key rotate", p.config.Key)
	}
	if advanceErr != nil || !p.selfTest.needsRetest.Load() {
		return advanceErr, nil
	}
	return nil, p.runSelfTest(ctx, active)
}

// advance changes to a version, after it has checked that the version works and stored its
// number.
func (p *plugin) advance(ctx context.Context, next version) error {
	if err := p.runSelfTest(ctx, next); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if next.Number <= p.active.Number { // another call was faster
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

func newestUsable(key api.Key) (newest version) {
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled && v.Number > newest.Number {
			newest = version{v.Number, v.CreatedAt}
		}
	}
	return newest
}

// encryptAndVerify encrypts, and checks that the result can be decrypted, because all of etcd may depend
// on it.
func (p *plugin) encryptAndVerify(ctx context.Context, v version, plaintext []byte) ([]byte, error) {
	ref := agent.Ref(p.config.Key, v.Number)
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
		return statusErrorf(internal, "%s does not decrypt to what it encrypted", ref)
	}
	return nil
}

// encrypt uses the version that the last Status returned, as kube-apiserver requires.
func (p *plugin) encrypt(ctx context.Context, plaintext []byte) (ciphertext []byte, keyID string, err error) {
	defer clear(plaintext)
	if p.activeVersion().Number == 0 {
		if _, _, err := p.status(ctx); err != nil {
			return nil, "", err
		}
	}
	active := p.activeVersion()
	ciphertext, err = p.encryptAndVerify(ctx, active, plaintext)
	p.selfTest.recordOutcome(err)
	return ciphertext, agent.Ref(p.config.Key, active.Number), err
}

// decrypt accepts only this plugin's key. Otherwise a name in etcd could choose any key that
// the client may use.
func (p *plugin) decrypt(ctx context.Context, ciphertext []byte, keyID string) ([]byte, error) {
	name, number, err := agent.ParseRef(keyID)
	if err != nil || number == 0 || name != p.config.Key {
		return nil, statusErrorf(invalidArgument, "this was encrypted with %.140q, but the plugin serves %s: configure a provider for each key", keyID, p.config.Key)
	}
	plaintext, err := p.custodian.Decrypt(ctx, keyID, ciphertext, nil)
	if err != nil {
		p.selfTest.recordOutcome(err)
		return nil, withDecryptHint(err)
	}
	return plaintext, nil
}
