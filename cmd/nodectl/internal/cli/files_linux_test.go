package cli

import (
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile/memberstest"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// linkIntoUnwritableDirectory makes f.path a symbolic link to the cluster file, whose directory the calling goroutine
// cannot write to for the rest of the test.
func (f *sharedFile) linkIntoUnwritableDirectory() {
	etc, home := filepath.Dir(f.path), f.t.TempDir()
	entries, err := os.ReadDir(etc)
	f.must(err)
	for _, entry := range entries {
		f.must(os.Chmod(filepath.Join(etc, entry.Name()), 0o644))
	}
	link := filepath.Join(home, "cluster.json")
	f.must(os.Symlink(f.path, link))
	f.must(errors.Join(os.Chmod(etc, 0o555), os.Chmod(home, 0o777), os.Chmod(filepath.Dir(home), 0o755)))
	f.t.Cleanup(func() { os.Chmod(etc, 0o700) })
	f.path = link
	if os.Geteuid() == 0 { // root ignores modes, so this thread accesses files as nobody
		runtime.LockOSThread()
		syscall.Setfsuid(65534)
		f.t.Cleanup(func() {
			syscall.Setfsuid(0)
			runtime.UnlockOSThread()
		})
	}
}

func TestAnOperatorWithALinkedClusterFileGetsAPrivateCopy(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(4, f.a, f.b, f.c, f.x)
	f.command("operator", "a b c x")
	f.linkIntoUnwritableDirectory()
	f.must(f.session("operator").TrustStore().Refresh(t.Context()))
	if _, err := os.Readlink(f.path); err != nil {
		t.Fatalf("the link was replaced although nothing has changed: %v", err)
	}

	memberstest.SetMembers(5, f.a, f.b, f.c, f.x, f.y)
	var messages strings.Builder
	s := f.session("operator")
	s.App.Err = &messages
	f.must(s.TrustStore().Refresh(t.Context()))
	if !strings.Contains(messages.String(), "replaced the symbolic link") {
		t.Errorf("no warning in %q", &messages)
	}
	if got := memberstest.Names(f.session("operator").TrustStore().UnacceptedMembers()); got != "x y" {
		t.Errorf("the members that are not accepted are %q", got)
	}
}

func TestAPrivateCopyAcceptsNoFurtherMembers(t *testing.T) {
	f := newSharedFile(t)
	memberstest.SetMembers(4, f.a, f.b, f.c, f.x)
	f.command("operator", "a b c x")
	f.linkIntoUnwritableDirectory()
	_, err := clusterfile.DetachSymlink(f.path)
	f.must(err)
	if got := memberstest.Names(f.session("operator").TrustStore().UnacceptedMembers()); got != "x" {
		t.Errorf("the members that are not accepted are %q", got)
	}
}

func TestAPrivateCopyKeepsTheDroppedMembers(t *testing.T) {
	f := newSharedFile(t)
	memberstest.Stop(f.a)
	memberstest.SetMembers(5, f.b, f.c, f.x)
	f.command("client", "b c x")
	f.linkIntoUnwritableDirectory()
	s := f.session("operator")
	f.must(s.TrustStore().AcceptMembers(s.TrustStore().UnacceptedMembers()))
	if err := f.session("operator").TrustStore().Refresh(t.Context()); !errors.Is(err, trust.ErrMemberGone) {
		t.Errorf("the operator could sign: %v", err)
	}
}

func TestTheErrorOfAnOutputNamesTheLink(t *testing.T) {
	f := newSharedFile(t)
	f.linkIntoUnwritableDirectory()
	err := WriteOutput(f.path, nil, 0o644)
	if err == nil || !strings.Contains(err.Error(), "symbolic link") {
		t.Fatal(err)
	}
	if hint := new(App).HintFor(err); !strings.Contains(hint, "a directory that you can write to") {
		t.Errorf("the hint is %q", hint)
	}
}

func TestReplacingAHardLinkWarns(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.WriteFile("crl", []byte("old"), 0o644), os.Link("crl", "published")); err != nil {
		t.Fatal(err)
	}
	for _, want := range []bool{true, false} {
		var messages strings.Builder
		err := (&App{Streams: Streams{Err: &messages}}).WriteResult("crl", Result{Bytes: []byte("new")})
		if err != nil || strings.Contains(messages.String(), "hard links") != want {
			t.Errorf("%v, and the messages are %q", err, &messages)
		}
	}
}

func TestAnOutputWhoseAccessWidensWarns(t *testing.T) {
	testtier.Root(t)
	t.Chdir(t.TempDir())
	if err := errors.Join(os.Chmod(".", 0o777), os.WriteFile("export", []byte("old"), 0o600)); err != nil {
		t.Fatal(err)
	}
	runtime.LockOSThread() // root may set any owner, so this thread accesses files as nobody
	defer runtime.UnlockOSThread()
	syscall.Setfsuid(65534)
	defer syscall.Setfsuid(0)
	var messages strings.Builder
	err := (&App{Streams: Streams{Err: &messages}}).WriteOutput("export", []byte("new"), 0o644)
	if err != nil || !strings.Contains(messages.String(), "and mode 600, and now has 65534:") {
		t.Errorf("%v, and the messages are %q", err, &messages)
	}
}
