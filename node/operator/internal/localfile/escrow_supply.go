package localfile

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// With a threshold of 1, a node with hardware does not store the DKEK. This file supplies the DKEK to such a node from
// the caller's escrow files.
//
// A malicious node could request the DKEK in order to steal it. A share is therefore sent only if its file belongs to
// the pinned cluster, and a majority of the pinned members confirms that the node's share alone is that DKEK.

// needsTimeout limits the query of one member, so that a dead member does not hold up the others.
const needsTimeout = 5 * time.Second

// ErrNoEscrowFile indicates that the caller has no escrow file of a DKEK that a node needs, or no key for it.
var ErrNoEscrowFile = errors.New("the node needs the DKEK from your escrow file")

// SupplyDKEKs sends the caller's escrow shares to the nodes that need them. pick selects the DKEKs from a node's needs.
// It returns the check values of those that are still needed afterwards, because their escrow requires more people.
func SupplyDKEKs(ctx context.Context, s *session.Session, pick func(api.DKEKNeeds) []string) (left []string, _ error) {
	members := s.Trust.Members()
	responses := make([]api.DKEKNeeds, len(members))
	var errs []error
	for i, m := range members {
		var err error
		if responses[i], err = queryNeeds(ctx, s, m); err != nil {
			errs = append(errs, err)
		}
	}
	if len(errs) == len(members) {
		return nil, errors.Join(errs...)
	}

	for i, m := range members {
		for _, kcv := range pick(responses[i]) {
			if !isConfirmedSoleHolder(responses, kcv, m) {
				return nil, hints.Wrap("if members are down, bring them back; otherwise tell the other operators",
					fmt.Errorf("node %s requests the whole DKEK %.16q, but a majority of the members "+
						"does not confirm that its threshold is 1: nothing was sent", m.Name, kcv))
			}
			isNeeded, err := supplyDKEK(ctx, s, m, kcv, pick)
			if err != nil {
				return nil, err
			} else if isNeeded {
				left = append(left, kcv)
			}
		}
	}
	return left, nil
}

func queryNeeds(ctx context.Context, s *session.Session, m api.Endpoint) (api.DKEKNeeds, error) {
	ctx, cancel := context.WithTimeout(client.WithMember(ctx, m), needsTimeout)
	defer cancel()
	return s.Client.DKEKNeedsShow(ctx)
}

// isConfirmedSoleHolder reports whether most responses list m as a holder of the DKEK kcv with a threshold of 1.
func isConfirmedSoleHolder(responses []api.DKEKNeeds, kcv string, m api.Endpoint) bool {
	confirmations := 0
	for _, needs := range responses {
		if slices.Contains(needs.SoleHolders[kcv], m.ID) {
			confirmations++
		}
	}
	return confirmations > len(responses)/2
}

// supplyDKEK sends the caller's shares of one DKEK to m, and reports whether m needs more.
func supplyDKEK(
	ctx context.Context, s *session.Session, m api.Endpoint, kcv string, pick func(api.DKEKNeeds) []string,
) (isNeeded bool, _ error) {
	files, err := findOwnEscrowFiles(ctx, s, kcv)
	if err != nil {
		return true, err
	}
	for i := 0; ; i++ {
		needs, err := queryNeeds(ctx, s, m) // the node replaces its key whenever it has assembled a DKEK
		if err != nil || !slices.Contains(pick(needs), kcv) {
			return false, err
		} else if i == len(files) {
			return true, nil
		}
		// A WrongState means that another person has completed the DKEK in the meantime, or that the key has expired.
		err = sendEscrowShare(ctx, s, m, files[i], needs.Key)
		if err != nil && !errors.Is(err, &api.Error{Code: api.CodeWrongState}) {
			return true, err
		}
	}
}

// CheckCanSupply returns an error unless the caller has an escrow file of the DKEK kcv, and a key for it.
func CheckCanSupply(ctx context.Context, s *session.Session, kcv string) error {
	_, err := findOwnEscrowFiles(ctx, s, kcv)
	return err
}

// findOwnEscrowFiles returns the caller's files of this cluster's DKEK kcv. It loads the escrow key, which may prompt
// for a passphrase, only if there is such a file.
func findOwnEscrowFiles(ctx context.Context, s *session.Session, kcv string) ([]escrowfile.File, error) {
	var files []escrowfile.File
	isOfCluster := escrowfile.PreferCluster(s.Trust.File.Cluster.ID)
	for _, dir := range s.Escrow.Dirs {
		found, _ := escrowfile.List(dir)
		files = append(files, found...)
	}
	files = slices.DeleteFunc(files, func(f escrowfile.File) bool {
		return f.KCV() != kcv || (!isOfCluster(f) && kcv != s.Escrow.ImportedKCV)
	})
	if len(files) == 0 {
		return nil, fmt.Errorf("%w, but no file with the check value %.16q is in %q", ErrNoEscrowFile, kcv, s.Escrow.Dirs)
	}
	if s.Escrow.Keys == nil {
		return nil, fmt.Errorf("%w, but your escrow key was not found", ErrNoEscrowFile)
	}
	keys, err := s.Escrow.Keys(ctx)
	if err != nil {
		return nil, err
	}
	isOwn := escrowfile.PreferEncryptedTo(keys)
	first := files[0].Path
	if files = slices.DeleteFunc(files, func(f escrowfile.File) bool { return !isOwn(f) }); len(files) == 0 {
		return nil, fmt.Errorf("%w, but your escrow key does not decrypt %s", ErrNoEscrowFile, first)
	}
	return files, nil
}

// sendEscrowShare decrypts f, and sends its share to m, encrypted to nodeKey. It sends a share to each key only once.
func sendEscrowShare(ctx context.Context, s *session.Session, m api.Endpoint, f escrowfile.File, nodeKey []byte) error {
	if slices.Equal(s.SuppliedTo[f.Path], nodeKey) {
		return nil
	}
	file, share, err := EscrowFile{Name: f.Path, Content: f.Content, Identities: s.Escrow.Keys}.open(ctx)
	if err != nil {
		return err
	}
	defer share.Wipe()
	recipient := dkek.PublicKey{Suite: dkek.HybridSuite(), Bytes: nodeKey}
	sealed, err := share.SealRelease(file.Sharing, recipient, []byte(safety.SupplyTranscript))
	if err != nil {
		return err
	}
	var request api.DKEKSupplyRequest
	if request.Sealed, err = sealed.Encode(); err != nil {
		return err
	}
	if request.Sharing, err = file.Sharing.Encode(); err != nil {
		return err
	}
	if _, err := s.Client.DKEKSupply(client.WithMember(ctx, m), request); err != nil {
		return err
	}
	s.SuppliedTo[f.Path] = nodeKey
	s.Infof("sent the share in %s to node %s, which does not keep it", f.Path, m.Name)
	return nil
}
