package operator

import (
	"context"
	"encoding/hex"
	"time"

	"filippo.io/age"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
)

// Backup writes a backup of the cluster to a new file, with mode 0600. The file gets its name only after it was read
// back, verified and compared with the pins. Only then does the cluster count the backup.
func (op *Operator) Backup(ctx context.Context, path string) (*fsm.BackupSummary, error) {
	return localfile.WriteBackup(ctx, op.session, path)
}

// WriteEscrowFiles writes the files that the approved escrow assigns to a node, as NAME.escrow in folder. It needs that
// node's socket. Each file is synced and read back before the cluster records it. It returns the ceremony and the paths
// of the files that it has recorded, after an error too. The ceremony ends soon after its last file.
//
// A repeated call skips recorded files, and fails once the escrow has ended. No file is overwritten: if an interrupted
// call has left one that is not recorded, name another folder.
func (op *Operator) WriteEscrowFiles(ctx context.Context, folder string) (_ api.Ceremony, paths []string, _ error) {
	return localfile.WriteEscrowFiles(ctx, op.session, folder)
}

// EscrowFile is a person's file of an escrow, with the means to decrypt it.
type EscrowFile struct {
	Name    string // for errors, such as its path
	Content []byte
	// Identities returns age keys, one of which is the person's. It is called once Content is known to be intact.
	// The keys stay in this process.
	Identities func(context.Context) ([]*age.X25519Identity, error)
}

// EscrowInfo is the public part of an [EscrowFile].
type EscrowInfo struct {
	Cluster     string    `json:"cluster"` // its ID
	ClusterName string    `json:"cluster_name"`
	Person      string    `json:"person"`
	Recipient   string    `json:"recipient"` // the person's public age key
	Threshold   int       `json:"threshold"`
	People      []string  `json:"people"` // all who have a share
	KCV         string    `json:"kcv"`
	Epoch       uint64    `json:"epoch"` // of the shares from which the escrow was dealt
	Made        time.Time `json:"made"`
	Ceremony    string    `json:"ceremony"`
	Sharing     string    `json:"sharing"` // a hash that is the same in all files of one escrow
}

// Check decrypts the share, verifies it against its dealers' commitments, and wipes it. It asks no node. Whether it is
// a share of the DKEK shows only when enough files are entered.
func (e EscrowFile) Check(ctx context.Context) (EscrowInfo, error) {
	f, err := localfile.EscrowFile(e).Verify(ctx)
	if err != nil {
		return EscrowInfo{}, err
	}
	plan := &f.Sharing.Plan
	return EscrowInfo{
		Cluster: plan.Cluster.String(), ClusterName: f.ClusterName, Person: f.PersonName,
		Recipient: f.Person().Recipient,
		Threshold: plan.Threshold, People: f.Names(), KCV: plan.KCV.String(), Epoch: plan.Epoch,
		Made: time.UnixMilli(f.Time).UTC(), Ceremony: hex.EncodeToString(f.Ceremony[:]),
		Sharing: f.SharingHash().String(),
	}, nil
}

// EnterEscrowFiles is [Operator.EnterShares] for people's escrow files. with names all who give a share, at this node
// and at others: exactly as many as the escrow's threshold. The ceremony must be for that many files, and for the
// escrow's check value. If a file has no Content and its Name is a directory, the owner's file that fits the ceremony
// is picked from there.
func (op *Operator) EnterEscrowFiles(
	ctx context.Context, kind fsm.CeremonyKind, with []string, files ...EscrowFile,
) (api.Ceremony, error) {
	var all []localfile.EscrowFile
	for _, f := range files {
		all = append(all, localfile.EscrowFile(f))
	}
	return localfile.EnterEscrowFiles(ctx, op.session, kind, with, all...)
}

// WriteShareFile writes a holder's share file (.pbe) of the approved export. It needs that node's socket. The file is
// synced, read back and decrypted before the cluster records it. newKey is called once the node is known to be ready.
// It returns the file's key, which [keyblob.NewShareKey] derives from a password. WriteShareFile wipes that key.
//
// A repeated call succeeds if the file at path is recorded. No file is overwritten: one that an interrupted call has
// left unrecorded is a share too, so destroy it and call again.
func (op *Operator) WriteShareFile(
	ctx context.Context, path string, newKey func(context.Context) (*dkek.Secret, error),
) (api.Ceremony, error) {
	return localfile.WriteShareFile(ctx, op.session, path, newKey)
}

// EnterShares gives a node its count shares for the approved import ([fsm.CeremonyCreate]) or reshare from files
// ([fsm.CeremonyReshare]). It needs that node's socket. decrypt is called once the node is known to wait for that many.
// It returns the shares, as [keyblob.OpenShare] reads them from share files. They are wiped, after an error too.
//
// The call can be repeated while the ceremony is open. That ends when all nodes have their shares: see [Operator.Wait].
func (op *Operator) EnterShares(
	ctx context.Context, kind fsm.CeremonyKind, count int, decrypt func(context.Context) ([]*dkek.Secret, error),
) (api.Ceremony, error) {
	shares := func(*fsm.CeremonyRequest) ([]*dkek.Secret, error) { return decrypt(ctx) }
	return localfile.EnterShares(ctx, op.session, kind, count, shares)
}

// PlanExport returns the plan that exports the enabled versions of all keys with a prefix for cards, or resumes
// the caller's. Follow it with folder as [PlanOptions].Folder. Versions with a file there are left out, and if none
// remains, the error is [ErrUnchanged]. Warnings name those that need [Operator.ExportKey], or that no card reads.
func (op *Operator) PlanExport(
	ctx context.Context, prefix, folder, reason string, lifetime time.Duration,
) (*Plan, error) {
	return publicPlan(op.drafter.PlanExport(ctx, prefix, folder, reason, lifetime))
}
