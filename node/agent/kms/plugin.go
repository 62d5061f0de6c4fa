package kms

import (
	"bytes"
	"context"
	"crypto/rand"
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

	mu    sync.Mutex
	named version // that the last Status returned
}

// status returns the version to encrypt with, as keyID. health is "ok" or a problem. While
// status returns a keyID, kube-apiserver goes on with the seed that it has, whatever health
// says. After an error it does not.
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

// check changes to the newest usable version, or checks that the present one still works.
// trouble is the reason why it did not change to a newer version.
func (p *plugin) check(ctx context.Context) (advanceErr, err error) {
	key, err := p.custodian.Key(ctx, p.config.Key)
	if err != nil {
		return nil, err
	}
	named := p.current()
	if next := newestUsable(key); next.Number > named.Number {
		advanceErr = p.advance(ctx, next)
		if advanceErr == nil || named.Number == 0 {
			return nil, advanceErr
		}
	}
	if err := named.stillIn(key); err != nil {
		return nil, err
	}
	return advanceErr, p.prove(ctx, named)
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

func (p *plugin) prove(ctx context.Context, v version) error {
	if v.Number == 0 {
		return refuse(failedPrecondition, "%s has no usable version: nodectl key enable, or nodectl key rotate", p.config.Key)
	}
	probe := make([]byte, 32)
	rand.Read(probe)
	_, err := p.seal(ctx, v, probe)
	return err
}

// seal encrypts, and checks that the result can be decrypted, because all of etcd may depend
// on it.
func (p *plugin) seal(ctx context.Context, v version, plaintext []byte) ([]byte, error) {
	ref := agent.Ref(p.config.Key, v.Number)
	sealed, err := p.custodian.Encrypt(ctx, ref, plaintext, nil)
	if err != nil {
		return nil, err
	}
	opened, err := p.custodian.Decrypt(ctx, ref, sealed.Ciphertext, nil)
	defer clear(opened)
	if err != nil {
		return nil, err
	}
	if !bytes.Equal(opened, plaintext) {
		return nil, refuse(internal, "%s does not decrypt to what it encrypted", ref)
	}
	return sealed.Ciphertext, nil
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
	return ciphertext, agent.Ref(p.config.Key, named.Number), err
}

// decrypt accepts only this plugin's key. Otherwise a name in etcd could choose any key that
// the client may use.
func (p *plugin) decrypt(ctx context.Context, ciphertext []byte, keyID string) ([]byte, error) {
	name, number, err := agent.ParseRef(keyID)
	if err != nil || number == 0 || name != p.config.Key {
		return nil, refuse(invalidArgument, "this was encrypted with %.140q, but the plugin serves %s: configure a provider for each key", keyID, p.config.Key)
	}
	return p.custodian.Decrypt(ctx, keyID, ciphertext, nil)
}
