package e2e

import (
	"context"
	"errors"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/testtier"
)

func TestCommandsWaitForApprovals(t *testing.T) {
	testtier.Long(t)
	d := proctest.StartDev(t, realBinary(t), filepath.Join(t.TempDir(), "d"), "--nodes", "1")
	scripts(t, d, "testdata/waiting")
}

func TestNobodyWaitsForTheirOwnApproval(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	s := newSite(t)
	dev := s.at("dev").start("nodectl dev --nodes 1 --dir /tmp/tutorial").await(regexp.MustCompile(`(?m)^ready$`))
	defer func() { dev.interrupt().result() }()
	alice := s.at("alice")
	alice.run(`. /tmp/tutorial/env
nodectl key rule set k --approvals 1
nodectl key create k --type ecdsa-p256
echo data > input`)

	signed := alice.run("nodectl key sign k --in input > sig\nnodectl key verify k --in input --sig sig")
	expectWords(t, signed, "asks to sign with k@1.* input matches the request .*type yes.* good signature")
	expectWords(t, alice.run("nodectl key request k --count 2"), "to sign 2 inputs .*type yes")
	// --yes confirms the deletion, but does not sign a ceremony that nobody has reviewed.
	expectWords(t, alice.run("nodectl key delete k --yes"), "approve ceremony .*type yes.* pending")
}

func TestYesApprovesNoUnacceptedMember(t *testing.T) {
	testtier.Long(t)
	t.Parallel()
	p := proctest.StartCluster(t, 1)
	joined := p.Add("node-2")
	joined.AwaitUnsealed()
	p.Join(joined)
	p.Nodes = append(p.Nodes, joined)
	p.Nodectl(nil, "cluster", "refresh")

	for _, args := range [][]string{
		{"cluster", "change", "--holder", "node-1", "--holder", "node-2", "--yes"},
		{"cluster", "change", "--add", "node-2", "--yes"},
	} {
		p.Eventually("the refusal of "+args[2], func(context.Context) error { // the new node may not respond yet
			code, _, said := p.Try(nil, args...)
			if code == 0 {
				t.Fatalf("%q gave a share to a member that was not accepted:\n%s", args, said)
			}
			if !strings.Contains(said, "not accepted") || !strings.Contains(said, "run nodectl cluster accept") {
				return errors.New(said)
			}
			return nil
		})
	}
	p.AwaitVoters()
	p.Route(nil, "reshare")
}
