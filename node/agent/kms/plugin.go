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
	proofs    proofs

	mu    sync.Mutex
	named version // that the last Status returned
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
	advanceErr, err := p.check(ctx)
	named := p.current()
	if err != nil && (named.Number == 0 || !explain(err).passes()) {
		return "", "", err
	}
	if err != nil {
		advanceErr = err
	}
	health = "ok"
	if advanceErr != nil {
		health = explain(advanceErr).text
	}
	return health, agent.Ref(p.config.Key, named.Number), nil
}

// check changes to the newest usable version, or checks that the present one is still there.
// advanceErr is the reason why it did not change to a newer version.
func (p *plugin) check(ctx context.Context) (advanceErr, err error) {
	key, err := p.custodian.Key(ctx, p.config.Key)
	named := p.current()
	if err != nil && named.Number != 0 && explain(err).code == notFound {
		return nil, refuse(notFound, "%s; %s", explain(err).text, ifRestored("make the key again, and rotate it beyond version %d", named.Number))
	}
	if err != nil {
		return nil, err
	}
	if next := newestUsable(key); next.Number > named.Number {
		advanceErr = p.advance(ctx, next)
		if advanceErr == nil || named.Number == 0 {
			return nil, advanceErr
		}
	}
	if err := named.stillIn(key); err != nil {
		return nil, err
	}
	if named.Number == 0 {
		return nil, refuse(failedPrecondition, "%s has no usable version: nodectl key enable, or nodectl key rotate", p.config.Key)
	}
	if advanceErr != nil || !p.proofs.doubted.Load() {
		return advanceErr, nil
	}
	return nil, p.prove(ctx, named)
}

// advance changes to a version, after it has checked that the version works and stored its
// number.
func (p *plugin) advance(ctx context.Context, next version) error {
	if err := p.prove(ctx, next); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if next.Number <= p.named.Number { // another call was faster
		return nil
	}
	if err := p.keep(next); err != nil {
		return err
	}
	p.named = next
	return nil
}

func (p *plugin) current() version {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.named
}

func newestUsable(key api.Key) (newest version) {
	for _, v := range key.Versions {
		if v.State == api.VersionEnabled && v.Number > newest.Number {
			newest = version{v.Number, v.CreatedAt}
		}
	}
	return newest
}

// seal encrypts, and checks that the result can be decrypted, because all of etcd may depend
// on it.
func (p *plugin) seal(ctx context.Context, v version, plaintext []byte) ([]byte, error) {
	ref := agent.Ref(p.config.Key, v.Number)
	sealed, err := p.custodian.Encrypt(ctx, ref, plaintext, nil)
	if err != nil {
		return nil, err
	}
	if err := p.opensTo(ctx, ref, sealed.Ciphertext, plaintext); err != nil {
		return nil, err
	}
	return sealed.Ciphertext, nil
}

func (p *plugin) opensTo(ctx context.Context, ref string, ciphertext, plaintext []byte) error {
	opened, err := p.custodian.Decrypt(ctx, ref, ciphertext, nil)
	defer clear(opened)
	if err != nil {
		return err
	}
	if !bytes.Equal(opened, plaintext) {
		return refuse(internal, "%s does not decrypt to what it encrypted", ref)
	}
	return nil
}

// encrypt uses the version that the last Status returned, as kube-apiserver requires.
func (p *plugin) encrypt(ctx context.Context, plaintext []byte) (ciphertext []byte, keyID string, err error) {
	defer clear(plaintext)
	if p.current().Number == 0 {
		if _, _, err := p.status(ctx); err != nil {
			return nil, "", err
		}
	}
	named := p.current()
	ciphertext, err = p.seal(ctx, named, plaintext)
	p.proofs.note(err)
	return ciphertext, agent.Ref(p.config.Key, named.Number), err
}

// decrypt accepts only this plugin's key. Otherwise a name in etcd could choose any key that
// the client may use.
func (p *plugin) decrypt(ctx context.Context, ciphertext []byte, keyID string) ([]byte, error) {
	name, number, err := agent.ParseRef(keyID)
	if err != nil || number == 0 || name != p.config.Key {
		return nil, refuse(invalidArgument, "this was encrypted with %.140q, but the plugin serves %s: configure a provider for each key", keyID, p.config.Key)
	}
	plaintext, err := p.custodian.Decrypt(ctx, keyID, ciphertext, nil)
	if err != nil {
		p.proofs.note(err)
		return nil, unreadable(err)
	}
	return plaintext, nil
}
