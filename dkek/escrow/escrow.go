// Package escrow is the file with which a person keeps a share of the DKEK. There are n such
// shares, and any t of them give the DKEK. Each dealer's part of the share is encrypted to the
// person's age key.
//
// A dealer encrypts with [Seal], and a node writes [File.Encode]. The person reads the file with
// [Parse] and opens it with [File.Open]. When t named people come together, [File.ComputePartial] gives
// what each share contributes: the XOR of their t partials is the DKEK.
//
// Guaranteed: a file that opens contains what its dealers committed to, all from one dealing. It
// says whose it is, of which cluster, and who else has one.
//
// Not guaranteed: that all dealers' values lie on one polynomial, so that any t people have the
// DKEK. Only their partials together show that, by the check value. Nor is it guaranteed who wrote
// the file: compare [File.SharingHash] with what the cluster recorded.
//
//	file, err := escrow.Parse(content)
//	share, err := file.Open(identity)
//	partial, err := file.Partial(share, []string{"alice", "bob"})
//
// Compatibility: the Go API of this package may change in any version. Its formats stay, see
// docs/format.md.
package escrow

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// ErrWrongIdentity means that a file is for another age key than was given.
var ErrWrongIdentity = errors.New("escrow: the file is for another age key")

const (
	subShareSize      = dkek.Size + 1 + 16 // y || x || salt
	maxCiphertextSize = 1 << 10            // age's header for one recipient, nonce, tag and room
)

// CheckRecipient refuses everything that is not an age X25519 recipient with the right checksum.
func CheckRecipient(person dkek.Person) error {
	_, err := parseRecipient(person)
	return err
}

func parseRecipient(person dkek.Person) (*age.X25519Recipient, error) {
	if err := person.Validate(); err != nil {
		return nil, err
	}
	r, err := age.ParseX25519Recipient(person.Recipient)
	if err != nil {
		return nil, fmt.Errorf("escrow: recipient of %s: no age key, or mistyped", person.Name)
	}
	return r, nil
}

// Seal encrypts to a person what a dealer has dealt to that person. The result is a complete age
// file.
func Seal(person dkek.Person, ceremony [16]byte, dealt *dkek.SubShares) ([]byte, error) {
	to, err := parseRecipient(person)
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	gave := dealt.WithSubShare(person.Holder(ceremony).Node, func(sub []byte) {
		secret.Do(func() {
			var w io.WriteCloser
			if w, err = age.Encrypt(&out, to); err != nil {
				return
			}
			if _, err = w.Write(sub); err == nil {
				err = w.Close()
			}
		})
	})
	if err := errors.Join(gave, err); err != nil {
		return nil, fmt.Errorf("escrow: seal for %s: %w", person.Name, err)
	}
	return out.Bytes(), nil
}

// personIndex returns the index in People of the person whose file this is, or -1.
func (f *File) personIndex() int {
	return slices.IndexFunc(f.People, func(p dkek.Person) bool { return p.Name == f.PersonName })
}

// Person returns the person whose file this is.
func (f *File) Person() dkek.Person { return f.People[f.personIndex()] }

// SharingHash identifies the dealing. It is the same in all files of one escrow, and in what the
// cluster has recorded.
func (f *File) SharingHash() dkek.Hash { return f.Sharing.Hash() }

// Open decrypts what each dealer has dealt to the person, and checks it against the dealer's
// commitment. The error names the dealer. If none of the identities is the person's, the error is
// [ErrWrongIdentity]. The caller wipes the share.
func (f *File) Open(identities ...*age.X25519Identity) (*dkek.Share, error) {
	person := f.Person()
	at := slices.IndexFunc(identities, func(i *age.X25519Identity) bool { return i.Recipient().String() == person.Recipient })
	if at < 0 {
		var have []string
		for _, i := range identities {
			have = append(have, i.Recipient().String())
		}
		return nil, fmt.Errorf("%w: of %s, %s, and the identity given is of %s", ErrWrongIdentity, person.Name, person.Recipient, strings.Join(have, ", "))
	}
	holder := f.Sharing.Plan.Holders[f.personIndex()].Node
	var subs []*dkek.SubShare
	defer func() {
		for _, sub := range subs {
			sub.Wipe()
		}
	}()
	for i := range f.Sharing.Dealings {
		dealing := &f.Sharing.Dealings[i]
		data := decryptSubShare(f.Ciphertexts[i], identities[at])
		if data == nil {
			return nil, &dkek.ShareError{Op: "open escrow", Holder: holder, Dealer: dealing.Dealer, Reason: dkek.DecryptionFailed, Detail: f.PersonName + "'s part"}
		}
		sub, err := dkek.NewSubShare(data, &f.Sharing.Plan, dealing, holder)
		data.Wipe()
		if err != nil {
			return nil, err
		}
		subs = append(subs, sub)
	}
	return dkek.NewShare(f.Sharing, holder, subs)
}

// decryptSubShare decrypts into locked memory. It returns nil if the ciphertext does not open.
func decryptSubShare(ciphertext []byte, identity age.Identity) *dkek.Secret {
	var data *dkek.Secret
	secret.Do(func() {
		r, err := age.Decrypt(bytes.NewReader(ciphertext), identity)
		if err != nil {
			return
		}
		plain := make([]byte, subShareSize+1)
		n, err := io.ReadFull(r, plain)
		if err != io.ErrUnexpectedEOF { // this error means that all of it was read and is authentic
			secret.Wipe(plain)
			return
		}
		data = secret.Take(plain[:n])
		secret.Wipe(plain[n:])
	})
	return data
}

// ComputePartial returns what an opened share contributes when exactly these people come together:
// dkek.Size bytes. with has their names, the file's own person included, and as many as the
// threshold. The XOR of their partials is the DKEK. The caller wipes the result.
func (f *File) ComputePartial(share *dkek.Share, with []string) (*dkek.Secret, error) {
	var quorum []dkek.NodeID
	for _, name := range with {
		i := slices.IndexFunc(f.People, func(p dkek.Person) bool { return p.Name == name })
		if i < 0 {
			return nil, fmt.Errorf("escrow: %.80q has no share of this escrow: those who have one are %s", name, strings.Join(f.Names(), ", "))
		}
		if slices.Contains(quorum, f.Sharing.Plan.Holders[i].Node) {
			return nil, fmt.Errorf("escrow: %s is named twice", name)
		}
		quorum = append(quorum, f.Sharing.Plan.Holders[i].Node)
	}
	switch t := f.Sharing.Plan.Threshold; {
	case !slices.Contains(with, f.PersonName):
		return nil, fmt.Errorf("escrow: the file is %s's, who is not among those named", f.PersonName)
	case len(with) != t:
		return nil, fmt.Errorf("escrow: %d people are named, and it takes %d: name exactly that many", len(with), t)
	}
	return dkek.ComputePartial(f.Sharing, quorum, share)
}

// Names returns the sorted names of all who have a share.
func (f *File) Names() []string {
	var names []string
	for _, p := range f.People {
		names = append(names, p.Name)
	}
	slices.Sort(names)
	return names
}
