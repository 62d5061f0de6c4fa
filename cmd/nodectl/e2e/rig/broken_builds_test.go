//go:build rig

package rig

import (
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/proctest"
	"github.com/keycustodian/keycustodian/dev/mutant"
)

// rigProgram is the environment variable for another program on the machines of namespaces.
const rigProgram = "KEYCUSTODIAN_RIG_PROGRAM"

// brokenBuild is a build without one of the product's guarantees.
type brokenBuild struct {
	name        string
	file        string // in node/internal
	lines, then string
	happens     string // the faults that reveal it
	says        string // the check that finds it
}

var brokenBuilds = []brokenBuild{
	{
		name: "a create is acknowledged before it is committed", file: "httpapi/keys.go",
		lines: "\terr := r.server.keys.Create(ctx, r.asCaller(), spec)\n\treturn r.keyResponse(q.Name, err)\n",
		then: `	made := make(chan error, 1)
	go func() { made <- r.server.keys.Create(context.WithoutCancel(ctx), r.asCaller(), spec) }()
	second, stop := context.WithTimeout(ctx, 1e9)
	defer stop()
	var err error
	select {
	case err = <-made:
	case <-second.Done():
		return api.Key{Name: q.Name, Type: q.Type, Versions: []api.KeyVersion{{Number: 1, State: api.VersionEnabled}}}, nil
	}
	return r.keyResponse(q.Name, err)
`,
		happens: "^majority lost$", says: "without a majority . has made|LOST: .* was acknowledged",
	},
	{
		name: "a share is released without a release on record", file: "ceremony/release.go",
		lines:   "\t_, err := m.node.ProposeAsSelf(ctx, &fsm.Release{\n",
		then:    "\treturn m.node.View().Index(), nil\n\t_, err := m.node.ProposeAsSelf(ctx, &fsm.Release{\n",
		happens: "^card burnt and replaced$", says: "shares were released, and the record has",
	},
	{
		name: "a node skips an entry", file: "replog/fsm.go",
		lines:   "\tcase raft.LogCommand:\n",
		then:    "\tcase raft.LogCommand:\n\t\tif entry.Index > 500 && entry.Index%64 == uint64(a.selfID[0]) {\n\t\t\tbreak\n\t\t}\n",
		happens: "^killed$", says: "the state at log index .* differs",
	},
}

// A test that never fails proves nothing. With each of these builds TestRig must fail, at the
// check that is meant to find it.
func TestRigSeesBrokenBuilds(t *testing.T) {
	if !proctest.InOwnMounts(t) {
		return
	}
	self, err := os.Executable()
	if err != nil {
		t.Fatal(err)
	}
	for _, broken := range brokenBuilds {
		t.Run(broken.name, func(t *testing.T) {
			cmd := exec.Command(self, "-test.run=^TestRig$", "-test.v")
			cmd.Env = slices.DeleteFunc(os.Environ(), func(setting string) bool { return strings.HasPrefix(setting, proctest.OwnProcessVariable+"=") })
			cmd.Env = append(cmd.Env, environmentSetting+"=namespaces", rigProgram+"="+broken.build(t), rigOnly+"="+broken.happens, rigTime+"=20s")
			out, err := cmd.CombinedOutput()
			said := regexp.MustCompile(".*(" + broken.says + ").*").Find(out)
			if err == nil || said == nil {
				t.Fatalf("want a failure with %q: %v\n%s", broken.says, err, out)
			}
			t.Logf("red: %s", said)
		})
	}
}

func (b *brokenBuild) build(t *testing.T) (program string) {
	t.Helper()
	path := "../../../../node/internal/" + b.file
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(string(content), b.lines); n != 1 {
		t.Fatalf("%s has the lines %d times, want once:\n%s", path, n, b.lines)
	}
	overlay, err := mutant.Overlay(t.TempDir(), path, strings.Replace(string(content), b.lines, b.then, 1))
	if err != nil {
		t.Fatal(err)
	}
	return buildNode(t, t.TempDir()+"/nodectl", overlay)
}
