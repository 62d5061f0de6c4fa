package keycmd

import (
	"context"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/ceremonycmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/keyread"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/callerkey"
	"github.com/keycustodian/keycustodian/internal/certs"
	"github.com/keycustodian/keycustodian/internal/hints"
	"github.com/keycustodian/keycustodian/internal/plainkey"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/trust"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// privateImport is an import of keys that are not wrapped.
type privateImport struct {
	node, passphrase string
	ceremony         ceremonycmd.CeremonyFlags
	versions         []privateVersion // ascending
}

type privateVersion struct {
	plainkey.Key
	number uint32
	chain  certs.Chain
}

func (p *privateImport) wipe() {
	for _, v := range p.versions {
		plainkey.Wipe(v.Key)
	}
}

// add reads a file, and says what is in it. Its key gets the number next, unless the file has numbers.
func (p *privateImport) add(ctx context.Context, a *cli.App, path string, content []byte, keyType string, next uint32) (numbered bool, err error) {
	options := keyread.Options{Type: hsm.KeyType(keyType), Passphrases: func() ([]string, error) {
		source, err := secret.ParseSource(p.passphrase, "passphrase of "+path)
		if err != nil {
			return nil, err
		}
		all, err := callerkey.Passphrases(ctx, source)
		if err != nil && p.passphrase == "prompt" {
			return nil, cli.Hint("give it on a terminal, or with --import-passphrase file:PATH", err)
		}
		return all, err
	}}
	f, err := secret.Await(ctx, func() (*keyread.File, error) { return keyread.Read(content, options) })
	if err != nil {
		return false, withReadHint(fmt.Errorf("%s: %w", path, err))
	}
	for i, key := range f.Keys {
		if f.Versions != nil {
			next = f.Versions[i]
		}
		p.versions = append(p.versions, privateVersion{Key: key, number: next})
	}
	last, what := &p.versions[len(p.versions)-1], "a key"
	if last.Type != p.versions[0].Type {
		return false, cli.Usage("%s holds a key of type %s, and the first file one of type %s", path, last.Type, p.versions[0].Type)
	}
	if f.Versions != nil {
		what = words.Count(len(f.Keys), "version")
	}
	a.Say("%s: %s of type %s, in %s", path, what, last.Type, f.Format)
	last.chain = chainIn(a, path, last.Public, f.Certificates)
	return f.Versions != nil, nil
}

func withReadHint(err error) error {
	switch {
	case errors.As(err, new(*hints.Error)):
		return err
	case errors.Is(err, plainkey.ErrUnsupported):
		return cli.Hint(unsupportedHint, err)
	case errors.Is(err, keyread.ErrPassphrase):
		return cli.Hint("check the passphrase; --import-passphrase says where it comes from", err)
	}
	return cli.Hint("nothing was sent; nodectl key import --help lists the formats", err)
}

// chainIn returns the chain of a key among the certificates of its file, and names the others.
func chainIn(a *cli.App, path string, public []byte, all []*x509.Certificate) certs.Chain {
	chain, others, err := certs.Order(public, all)
	if err != nil {
		others = all
	}
	for _, c := range others {
		a.Say("note: %s: the certificate of %s is not in the key's chain, and is left out", path, certs.Name(c))
	}
	return chain
}

// run imports the versions that the cluster lacks, and stores their chains.
func (p *privateImport) run(ctx context.Context, s *cli.Session, wanted api.KeyImportRequest) error {
	request := api.PrivateImportRequest{
		Name: wanted.Name, Type: string(p.versions[0].Type), Usage: wanted.Usage, Labels: wanted.Labels, Copies: wanted.Copies,
		Clients: wanted.Clients, Legacy: wanted.Legacy,
	}
	var key api.Key
	if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: wanted.Name}, &key); err != nil && !errors.Is(err, &api.Error{Code: api.CodeNotFound}) {
		return err
	}
	left := slices.DeleteFunc(slices.Clone(p.versions), func(v privateVersion) bool { return !v.in(key).Gone() && v.in(key).Number != 0 })
	further := api.PrivateImportRequest{Name: request.Name, Type: request.Type} // without the settings of a key
	if here := len(p.versions) - len(left); here > 0 {
		s.App.Say("%s imported already, and the key keeps its settings", words.Count(here, "version is", "versions are"))
		request = further
	}
	for batch := range slices.Chunk(left, fsm.MaxImportKeys) {
		opened, err := p.send(ctx, s, request, batch)
		if err != nil {
			return err
		}
		if !p.ceremony.Waits() {
			s.App.Say("the node imports the keys when the ceremony is approved; then repeat this command, which does what is left")
			return s.App.Show(opened, func(w io.Writer) { cli.Row(w, opened.ID) })
		}
		if _, err := s.Operator().WaitFor(ctx, opened, api.CeremonyDone); err != nil {
			return err
		}
		request = further
	}
	return p.finish(ctx, s, wanted.Name)
}

// in returns the version as a key in the cluster has it, or the zero value.
func (v privateVersion) in(key api.Key) api.KeyVersion {
	for _, here := range key.Versions {
		if here.Number == v.number && here.Imported == v.Source.String() {
			return here
		}
	}
	return api.KeyVersion{}
}

// send opens a ceremony for some versions, and encrypts them to its recipient. The cluster file has that node's key.
func (p *privateImport) send(ctx context.Context, s *cli.Session, request api.PrivateImportRequest, batch []privateVersion) (api.Ceremony, error) {
	var keys []plainkey.Key
	for _, v := range batch {
		keys, request.Keys = append(keys, v.Key), append(request.Keys, api.ImportedKey{Version: v.number, Source: v.Source.String()})
	}
	request.CeremonyTerms, request.Node = p.ceremony.Terms(), p.node
	opened, err := p.ceremony.Operator(s).OpenKeyImport(ctx, request)
	if err != nil {
		if hsm.KeyType(request.Type).Legacy() {
			err = hints.ForCode(api.CodeNotAllowed, legacyHint(request.Type), err)
		}
		return opened, hints.ForCode(api.CodeExists, existsHint, err)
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
		err = s.Call(ctx, api.KeyImportSend, api.PrivateKeysRequest{Ceremony: opened.ID, Sealed: sealed}, new(api.Ceremony))
	}
	if err != nil {
		return opened, cli.Hint("end the ceremony with nodectl ceremony deny "+opened.ID+", and repeat this command", err)
	}
	return opened, nil
}

// finish checks that the cluster has each version, and stores the chains that it lacks.
func (p *privateImport) finish(ctx context.Context, s *cli.Session, name string) error {
	var key api.Key
	if err := s.Call(ctx, api.KeyShow, api.KeyQuery{Key: name}, &key); err != nil {
		return err
	}
	for _, v := range p.versions {
		ref, here := fmt.Sprintf("%s@%d", name, v.number), v.in(key)
		if here.Number == 0 || !slices.Equal(here.Public, v.Public) {
			return cli.Hint("keep the file, and ask another node with --addr", fmt.Errorf("the node does not show %s as this key", ref))
		}
		if here.State != api.VersionEnabled && here.State != api.VersionDisabled {
			return cli.Hint("keep the file; nodectl key undelete "+ref+" brings the version back", fmt.Errorf("%s is this key, and is deleted", ref))
		}
		if len(here.HeldBy) < key.Copies {
			s.App.Say("warning: %s is in %s, and %d are wanted: keep the file", ref, words.Count(len(here.HeldBy), "device"), key.Copies)
		}
		if len(v.chain) == 0 || here.Certificate != nil {
			continue
		}
		if err := s.Call(ctx, api.KeyCertificateSet, api.KeyCertificateRequest{Key: ref, Chain: v.chain.DER()}, &key); err != nil {
			return cli.Hint("the key is imported; store its chain with nodectl key certificate set", err)
		}
	}
	s.App.Say("the key is imported; whoever has a copy of its file has the key too")
	return showKey(s.App, key)
}
