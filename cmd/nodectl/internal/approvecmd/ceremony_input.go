package approvecmd

import (
	"bytes"
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/pki/crl"
	"github.com/keycustodian/keycustodian/internal/pki/tobesigned"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator"
)

// A ceremony can permit a key operation on one specific input. The ceremony request contains only the input's digest.
// An approver sees a message to be signed (operator.Input.Message) only if the requester attached it, or if the
// approver supplies a matching file. Otherwise operator.Input.Missing explains why the message is not shown.

// showInput prints the input of the key operation that a ceremony would permit, such as a message to be signed. The
// input has a table of its own, which ends with the digest. A message is shown only if it was verified against that
// digest. showInput prints nothing if in is nil.
func showInput(a *cli.App, out io.Writer, in *operator.Input) error {
	if in == nil {
		return nil
	}
	fmt.Fprintln(out)
	return a.PrintTable(out, func(w io.Writer) {
		if in.Missing != "" {
			cli.Row(w, "TO BE SIGNED", "NOT SHOWN: "+in.Missing)
		}
		if in.Message != nil {
			cli.Row(w, "TO BE SIGNED", in.Title)
		}
		for _, line := range in.Lines {
			mark := "  "
			if line.Warning {
				mark = "! "
			}
			cli.Row(w, mark+line.Label, line.Text)
		}
		cli.Row(w, in.What, in.Digest)
	})
}

// saveInput writes the bytes to be signed into a file.
func saveInput(r *operator.Review, path string) error {
	if r.Refusal != nil {
		return r.Refusal
	}
	in := r.Input
	if in == nil || in.Message == nil {
		return cli.WithHint("get the data from the requester, and run nodectl approve ID --file FILE",
			errors.New("nothing to save: this ceremony does not include any data to be signed"))
	}
	return cli.WriteOutput(path, in.Message, 0o600)
}

// compareFile returns an error unless the file at path matches the input that a ceremony permits. If the file
// contains the bytes to be signed, compareFile updates in to describe them.
func compareFile(ctx context.Context, a *cli.App, request *fsm.CeremonyRequest, in *operator.Input, path string) error {
	if in == nil {
		return cli.WithHint("nothing was signed; omit --file only if you want to approve what is shown above",
			errors.New("cannot use --file: this ceremony has no input to compare the file with"))
	}
	hash, err := api.HashNamed(in.Hash)
	if err != nil {
		return err
	}
	content := tobesigned.Recorder{Limit: crl.MaxFile} // buffers the file, up to the size of the largest CRL
	digest, err := hashFile(ctx, a, path, request.Use.Action, hash, &content)
	if err != nil {
		return err
	}
	isSignature := request.Use.Action == fsm.ActionSign
	// Match reports whether a candidate has the ceremony's digest and, if so, stores it as in.Message.
	if isSignature && slices.ContainsFunc(candidateMessages(content.Bytes()), in.Match) {
		if bytes.Equal(in.Message, content.Bytes()) {
			omitUndecodedContent(in)
		}
		return nil
	}
	// The operation is not a signature, or no candidate matched. Fall back to the digest from hashFile.
	if !bytes.Equal(digest, request.Use.Input.Digest) {
		advice := "do not approve the ceremony, and contact the requester"
		if isSignature && in.Message == nil {
			advice = "ask the requester what is being signed. " +
				"If this should be a plain signature of the file, do not approve it. " +
				"Authenticode, CMS, JAR and OpenPGP signatures never match a file, " +
				"because they also cover data such as the time. " +
				"For those, the requester must use nodectl agent --wait or nodectl key request"
		}
		return cli.WithHint(
			"nothing was signed: "+advice+"; to deny it, run nodectl ceremony deny "+request.Ceremony.String(),
			fmt.Errorf("%s does not match the request: its %s would be %x", path, in.What, digest))
	}
	in.Missing = "" // the digest matches, although the file was empty or too large to buffer
	return nil
}

// omitUndecodedContent removes the lines that quote a message of no known format, or advise reading it with another
// program. An approver whose own file is the message needs neither. Other lines follow those, and are retained.
func omitUndecodedContent(in *operator.Input) {
	if described := tobesigned.Describe(in.Message); described.Kind == tobesigned.Other {
		in.Lines = in.Lines[len(described.Lines):]
	}
}

// candidateMessages returns the parts of a file that could be the message to be signed: the whole content and, if the
// file is a single certificate, CRL or certificate request, its signed part. A file with several PEM blocks is not
// decoded, because the approver might have read a different block from the one that matches.
func candidateMessages(content []byte) (messages [][]byte) {
	if len(content) == 0 {
		return nil
	}
	der := content
	if file, err := textfile.Blocks(bytes.Clone(content)); err == nil && len(file.Blocks) == 1 {
		der = file.Blocks[0].Bytes
	}
	if part, ok := tobesigned.SignedPart(der); ok {
		return [][]byte{content, part}
	}
	return [][]byte{content}
}

// hashFile returns the digest of a file, after decoding it as the command for action would. If the file is a message,
// rather than a peer's key or a ciphertext, hashFile also copies it to messageCopy.
func hashFile(
	ctx context.Context, a *cli.App, path string, action fsm.KeyAction, hash crypto.Hash, messageCopy io.Writer,
) ([]byte, error) {
	if err := fipsmode.CheckHash(hash); err != nil {
		return nil, err
	}
	var content []byte
	var err error
	digest := hash.New()
	switch action {
	case fsm.ActionDerive:
		content, err = a.ReadPeerKey(ctx, path, "pass the peer's public key with --file")
	case fsm.ActionDecrypt:
		content, _, err = a.ReadCiphertext(ctx, path)
	default:
		return cli.ReadInputFunc(ctx, a, path, func(r io.Reader) ([]byte, error) {
			_, err := io.Copy(io.MultiWriter(digest, messageCopy), r)
			return digest.Sum(nil), err
		})
	}
	digest.Write(content)
	return digest.Sum(nil), err
}
