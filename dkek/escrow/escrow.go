// Package escrow implements the file in which a person keeps a share of the DKEK (device key encryption
// key). This package is for the components of a node and for nodectl; other programs handle these files
// with package operator. Its API may change in any release. Its formats are stable; see docs/format.md.
//
// An escrow is a sharing of the DKEK among n people, any t of whom can recover it without the cluster.
// One or more nodes act as dealers, and a person's share consists of one sub-share from each. A dealer
// calls [Seal] to encrypt a sub-share to the person's age key (https://age-encryption.org). For each
// person, one node then collects the ciphertexts in a [File] and calls [File.Encode].
//
// To recover the DKEK, t people each compute a partial from their own file. The XOR of the t partials
// is the DKEK:
//
//	file, err := escrow.Parse(content)
//	share, err := file.Open(identity)
//	partial, err := file.ComputePartial(share, []string{"alice", "bob"})
//
// A file names its cluster, its owner and the other people. It also contains each dealer's
// commitments, which are hashes of the sub-shares. If [File.Open] succeeds, the sub-shares match those
// commitments and belong to one sharing. That does not prove two things:
//
//   - that the dealers dealt correctly, so that any t people obtain the DKEK. Only the check value of
//     the combined partials shows this.
//   - who wrote the file. Compare [File.SharingHash] with the hash that the cluster recorded.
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
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
)

// ErrWrongIdentity is wrapped by the error of [File.Open] if none of the age identities (private
// keys) belongs to the file's owner.
var ErrWrongIdentity = errors.New("escrow: the file is encrypted to another escrow key")

const (
	// subShareSize is the length of a [dkek.SubShare]: a Shamir point (y and x) and a 16-byte salt.
	subShareSize = dkek.Size + 1 + 16

	// maxCiphertextSize limits an encrypted sub-share. It leaves ample space for age's header for one
	// recipient, its nonce and its tag.
	maxCiphertextSize = 1 << 10
)

// CheckRecipient checks that person is valid, and that person.Recipient is an age X25519 recipient
// (public key) with a correct checksum.
func CheckRecipient(person dkek.Person) error {
	_, err := parseRecipient(person)
	return err
}

func parseRecipient(person dkek.Person) (*age.X25519Recipient, error) {
	if err := person.Validate(); err != nil {
		return nil, err
	}
	//lint:ignore SA1019 escrow keys are X25519 keys
	recipient, err := age.ParseX25519Recipient(person.Recipient)
	if err != nil {
		return nil, fmt.Errorf("escrow: recipient of %s: no age key, or mistyped", person.Name)
	}
	return recipient, nil
}

// Seal encrypts person's sub-share to the person's age key. dealt holds the sub-shares that one dealer
// dealt in the given escrow ceremony. The result is a complete age file.
func Seal(person dkek.Person, ceremonyID [16]byte, dealt *dkek.SubShares) ([]byte, error) {
	recipient, err := parseRecipient(person)
	if err != nil {
		return nil, err
	}
	// The dealing plan identifies a person by a derived ID, which takes the place of a node ID.
	holderID := person.Holder(ceremonyID).Node
	var out bytes.Buffer
	var encryptErr error
	subShareErr := dealt.WithSubShare(holderID, func(sub []byte) {
		// secret.Do calls its argument and, in builds that support it, wipes the temporary memory used.
		secret.Do(func() { encryptErr = encryptSubShare(&out, recipient, sub) })
	})
	if err := errors.Join(subShareErr, encryptErr); err != nil {
		return nil, fmt.Errorf("escrow: cannot encrypt the share for %s: %w", person.Name, err)
	}
	return out.Bytes(), nil
}

// encryptSubShare writes an age file to dst that contains sub, encrypted to recipient.
func encryptSubShare(dst io.Writer, recipient age.Recipient, sub []byte) error {
	w, err := age.Encrypt(dst, recipient)
	if err != nil {
		return err
	}
	if _, err := w.Write(sub); err != nil {
		return err
	}
	return w.Close()
}

// personIndex returns the index of the file's owner in f.People, or -1 if the owner is not listed.
// The owner has the same index among the holders of f.Sharing.
func (f *File) personIndex() int {
	return slices.IndexFunc(f.People, func(p dkek.Person) bool { return p.Name == f.PersonName })
}

// Person returns the owner of the file.
func (f *File) Person() dkek.Person { return f.People[f.personIndex()] }

// SharingHash returns the hash that identifies the escrow's sharing. It is the same in all files of
// one escrow, and the cluster records it too.
func (f *File) SharingHash() dkek.Hash { return f.Sharing.Hash() }

// Open decrypts the owner's share with whichever of the identities matches the owner's public key. If
// none does, the error wraps [ErrWrongIdentity]. The caller must wipe the share.
//
// If a sub-share cannot be decrypted or does not match its commitment, the error is a
// [*dkek.ShareError] that names the dealer.
func (f *File) Open(identities ...*age.X25519Identity) (*dkek.Share, error) {
	if err := fipsmode.Check("an escrow file", "X25519"); err != nil {
		return nil, fmt.Errorf("escrow: %w", err)
	}
	person := f.Person()
	identityIndex := slices.IndexFunc(identities, func(identity *age.X25519Identity) bool {
		return identity.Recipient().String() == person.Recipient
	})
	if identityIndex < 0 {
		var recipients []string
		for _, identity := range identities {
			recipients = append(recipients, identity.Recipient().String())
		}
		return nil, fmt.Errorf("%w: it requires the key of %s (%s), but the key supplied is %s",
			ErrWrongIdentity, person.Name, person.Recipient, strings.Join(recipients, ", "))
	}

	holder := f.Sharing.Plan.Holders[f.personIndex()].Node
	var subShares []*dkek.SubShare
	defer func() {
		for _, sub := range subShares {
			sub.Wipe()
		}
	}()
	// A dealing holds the commitments of one dealer. f.Ciphertexts is in the same order as the dealings.
	for i := range f.Sharing.Dealings {
		dealing := &f.Sharing.Dealings[i]
		plaintext := decryptSubShare(f.Ciphertexts[i], identities[identityIndex])
		if plaintext == nil {
			return nil, &dkek.ShareError{
				Op:     "open escrow",
				Holder: holder,
				Dealer: dealing.Dealer,
				Reason: dkek.DecryptionFailed,
				Detail: f.PersonName + "'s part",
			}
		}
		sub, err := dkek.NewSubShare(plaintext, &f.Sharing.Plan, dealing, holder)
		plaintext.Wipe()
		if err != nil {
			return nil, err
		}
		subShares = append(subShares, sub)
	}
	return dkek.NewShare(f.Sharing, holder, subShares)
}

// decryptSubShare decrypts an age file into locked memory. The caller must wipe the result.
//
// It normally returns nil if the file is invalid or its plaintext is too long. It can also return
// fewer bytes than a sub-share has, so the caller must verify the result, as [dkek.NewSubShare] does.
func decryptSubShare(ciphertext []byte, identity age.Identity) *dkek.Secret {
	var plaintext *dkek.Secret
	secret.Do(func() {
		r, err := age.Decrypt(bytes.NewReader(ciphertext), identity)
		if err != nil {
			return
		}

		// The buffer is one byte longer than a sub-share, so only an overlong plaintext can fill it. For a
		// valid sub-share, ReadFull reaches the end of the age file first. Success is therefore indicated
		// by io.ErrUnexpectedEOF, and not by a nil error.
		buffer := make([]byte, subShareSize+1)
		n, err := io.ReadFull(r, buffer)
		if err != io.ErrUnexpectedEOF {
			secret.Wipe(buffer)
			return
		}
		plaintext = secret.Take(buffer[:n]) // copies the bytes and wipes the original
		secret.Wipe(buffer[n:])
	})
	return plaintext
}

// ComputePartial returns the owner's contribution to recovering the DKEK together with the named
// people. The XOR of the partials of all those people is the DKEK.
//
// share is the result of [File.Open]. names must list exactly a threshold of people, including the
// owner, and each of them must use the same set of names. The caller must wipe the result, which is
// [dkek.Size] bytes long.
func (f *File) ComputePartial(share *dkek.Share, names []string) (*dkek.Secret, error) {
	var participants []dkek.NodeID
	for _, name := range names {
		i := slices.IndexFunc(f.People, func(p dkek.Person) bool { return p.Name == name })
		if i < 0 {
			return nil, fmt.Errorf("escrow: %.80q has no share of this escrow: the share holders are %s",
				name, strings.Join(f.Names(), ", "))
		}
		if slices.Contains(participants, f.Sharing.Plan.Holders[i].Node) {
			return nil, fmt.Errorf("escrow: %s is listed twice as a participant: list each person once", name)
		}
		participants = append(participants, f.Sharing.Plan.Holders[i].Node)
	}

	switch threshold := f.Sharing.Plan.Threshold; {
	case !slices.Contains(names, f.PersonName):
		return nil, fmt.Errorf("escrow: the file belongs to %s, who is not listed as a participant: "+
			"use the file of a listed person, or correct the list", f.PersonName)
	case len(names) != threshold:
		return nil, fmt.Errorf("escrow: wrong number of participants: %d listed, but exactly %d are required",
			len(names), threshold)
	}
	return dkek.ComputePartial(f.Sharing, participants, share)
}

// Names returns the sorted names of all people who hold a share of the escrow.
func (f *File) Names() []string {
	var names []string
	for _, p := range f.People {
		names = append(names, p.Name)
	}
	slices.Sort(names)
	return names
}
