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

// This file handles backups, exported keys, and the two kinds of file that hold a share of the DKEK outside the
// cluster. An escrow file is encrypted to one person's age key, and a share file (.pbe) is protected by a password.
// To "enter" such a file is to decrypt it and pass the share to a node, during a ceremony that imports the DKEK.

// Backup writes a backup of the cluster to a new file with mode 0600. The file appears at path only after it has been
// read back, verified and checked against the cluster file. Only then does the cluster record that a backup was made.
func (op *Operator) Backup(ctx context.Context, path string) (*fsm.BackupSummary, error) {
	return localfile.WriteBackup(ctx, op.session, path)
}

// WriteEscrowFiles writes the files that the approved escrow assigns to a node, into the directory folder.
// Each is named NAME-KCV-SHARING.escrow, after its owner, its DKEK and the start of its sharing ID.
// The client must be connected to that node's Unix socket. Each file is synced and read back before the cluster records
// it as written. WriteEscrowFiles returns the ceremony and the paths of the files that it has recorded, even after an
// error. The ceremony ends soon after its last file is recorded.
//
// A repeated call skips recorded files, and fails once the ceremony has ended. Existing files are never overwritten, so
// if an interrupted call has left an unrecorded file, use another directory.
func (op *Operator) WriteEscrowFiles(ctx context.Context, folder string) (_ api.Ceremony, paths []string, _ error) {
	return localfile.WriteEscrowFiles(ctx, op.session, folder)
}

// EscrowFile is a person's encrypted share of the DKEK, together with the means to decrypt it.
type EscrowFile struct {
	Name    string // identifies the file in errors, for example by its path
	Content []byte
	// Identities returns private age keys, one of which must be the person's. It is called once Content is known to be
	// intact. The keys do not leave this process.
	Identities func(context.Context) ([]*age.X25519Identity, error)
}

// EscrowInfo is the public part of an [EscrowFile].
type EscrowInfo struct {
	Cluster     string    `json:"cluster"` // the cluster's ID
	ClusterName string    `json:"cluster_name"`
	Person      string    `json:"person"`
	Recipient   string    `json:"recipient"` // the person's public age key
	Threshold   int       `json:"threshold"`
	People      []string  `json:"people"` // everyone who has a share
	KCV         string    `json:"kcv"`
	Epoch       uint64    `json:"epoch"` // identifies the sharing from which the escrow was dealt
	Made        time.Time `json:"made"`
	Ceremony    string    `json:"ceremony"`
	Sharing     string    `json:"sharing"` // a hash that is the same in all files of one escrow
}

// Check decrypts the share, verifies it against its dealers' commitments, and wipes it from memory. It contacts no
// node. It cannot confirm that the share belongs to the DKEK, which is known only once enough files are entered.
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

// EnterEscrowFiles is like [Operator.EnterShares], but accepts escrow files.
//
// contributors names everyone who enters a share at any node, and its length must equal the escrow's threshold. The
// ceremony must expect that many files, and the escrow's key check value.
//
// If a file has no Content and its Name is a directory, the owner's file that matches the ceremony is selected from
// that directory.
func (op *Operator) EnterEscrowFiles(
	ctx context.Context, kind fsm.CeremonyKind, contributors []string, files ...EscrowFile,
) (api.Ceremony, error) {
	var all []localfile.EscrowFile
	for _, f := range files {
		all = append(all, localfile.EscrowFile(f))
	}
	return localfile.EnterEscrowFiles(ctx, op.session, kind, contributors, all...)
}

// WriteShareFile writes a holder's share file (.pbe) for the approved DKEK export. The client must be connected to the
// holder's Unix socket. The file is synced, read back and decrypted before the cluster records it as written.
//
// newKey is called once the node is known to be ready. It must return the file's encryption key, which
// [keyblob.NewShareKey] derives from a password. WriteShareFile wipes that key.
//
// A repeated call succeeds if the file at path is recorded. Existing files are never overwritten. An unrecorded file
// from an interrupted call still contains a share, so destroy it before you call again.
func (op *Operator) WriteShareFile(
	ctx context.Context, path string, newKey func(context.Context) (*dkek.Secret, error),
) (api.Ceremony, error) {
	return localfile.WriteShareFile(ctx, op.session, path, newKey)
}

// EnterShares passes count shares to a node, for an approved import ([fsm.CeremonyCreate]) or reshare from files
// ([fsm.CeremonyReshare]). The client must be connected to that node's Unix socket.
//
// decrypt is called once the node is known to expect count shares. It must return the shares, as [keyblob.OpenShare]
// reads them from share files. EnterShares wipes them, even after an error.
//
// The call can be repeated until the ceremony ends, which requires every node to have its shares. See [Operator.Wait].
func (op *Operator) EnterShares(
	ctx context.Context, kind fsm.CeremonyKind, count int, decrypt func(context.Context) ([]*dkek.Secret, error),
) (api.Ceremony, error) {
	shares := func(*fsm.CeremonyRequest) ([]*dkek.Secret, error) { return decrypt(ctx) }
	return localfile.EnterShares(ctx, op.session, kind, count, shares)
}

// PlanExport plans the export, for SmartCard-HSM cards, of the enabled versions of all keys whose names start with
// prefix, or resumes the caller's existing plan. When you follow the plan, set [PlanOptions].Folder to folder.
//
// Versions that already have a file in folder are omitted. If none remains, the error is [ErrUnchanged]. Warnings name
// the versions that require [Operator.ExportKey], or that no card can import.
func (op *Operator) PlanExport(
	ctx context.Context, prefix, folder, reason string, lifetime time.Duration,
) (*Plan, error) {
	return publicPlan(op.drafter.PlanExport(ctx, prefix, folder, reason, lifetime))
}
