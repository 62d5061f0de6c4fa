package clusterfile

import (
	"errors"
	"io/fs"
	"os"
	"runtime"
	"syscall"
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestNothingPendingNeedsNoFile(t *testing.T) {
	if err := (Pending{}).Write(t.TempDir()+"/cluster.json", api.Cluster{}); err != nil {
		t.Error(err)
	}
}

func TestPendingInAReadOnlyFolderFailsOnlyForAChange(t *testing.T) {
	cluster, members := api.Cluster{ID: "c", Changes: 2}, []api.Endpoint{{ID: "n", Fingerprint: "f"}}
	now, unconfirmed, dropped := cluster.Version(), Pending{Unconfirmed: members}, Pending{Dropped: members}
	for name, c := range map[string]struct {
		stored pendingFile
		write  Pending
		want   error
	}{
		"the same members":      {pendingFile{format, "c", now, unconfirmed}, unconfirmed, nil},
		"of another cluster":    {pendingFile{format, "d", now, dropped}, Pending{}, nil},
		"of an older list":      {pendingFile{format, "c", "0.1", unconfirmed}, Pending{}, nil},
		"only an announcement":  {pendingFile{format, "c", now, Pending{Announced: "0.3"}}, Pending{}, nil},
		"a new announcement":    {pendingFile{format, "c", now, Pending{}}, Pending{Announced: "0.3"}, fs.ErrPermission},
		"an unconfirmed member": {pendingFile{format, "c", "0.1", unconfirmed}, unconfirmed, fs.ErrPermission},
		"a dropped member":      {pendingFile{format, "c", now, Pending{}}, dropped, fs.ErrPermission},
		"damaged":               {pendingFile{}, Pending{}, fs.ErrPermission},
	} {
		t.Run(name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			const path = "cluster.json"
			err := Write(path, pendingSuffix, c.stored)
			if err = errors.Join(err, os.Chmod(path+pendingSuffix, 0o444), os.Chmod(".", 0o555)); err != nil {
				t.Fatal(err)
			}
			defer os.Chmod(".", 0o700)
			if os.Geteuid() == 0 { // root ignores modes, so this thread uses files as nobody
				runtime.LockOSThread()
				defer runtime.UnlockOSThread()
				syscall.Setfsuid(65534)
				defer syscall.Setfsuid(0)
			}
			if os.Mkdir("probe", 0o700) == nil {
				t.Skip("the folder cannot be made read-only")
			}
			if err := c.write.Write(path, cluster); !errors.Is(err, c.want) {
				t.Errorf("got %v, want %v", err, c.want)
			}
		})
	}
}
