package secret

import (
	"testing"
	"testing/fstest"
)

func TestCanBeSwapped(t *testing.T) {
	const (
		noSwap  = "Filename\tType\tSize\tUsed\tPriority\n"
		swapOn  = noSwap + "/swapfile file 1048572 0 -2\n"
		service = "0::/system.slice/node.service\n"
	)
	for name, test := range map[string]struct {
		swaps, cgroup   string
		limitDir, limit string
		want            bool
	}{
		"no swap area":          {noSwap, service, "system.slice/node.service/", "max", false},
		"kernel without swap":   {"", service, "", "max", false},
		"no limit":              {swapOn, service, "system.slice/node.service/", "max", true},
		"limit above zero":      {swapOn, service, "system.slice/node.service/", "4096", true},
		"limit of the unit":     {swapOn, service, "system.slice/node.service/", "0", false},
		"limit of the slice":    {swapOn, service, "system.slice/", "0", false},
		"limit of another unit": {swapOn, service, "system.slice/other.service/", "0", true},
		"container":             {swapOn, "0::/\n", "", "0", false},
		"outside the namespace": {swapOn, "0::/../other\n", "", "0", true},
		"cgroup v1":             {swapOn, "4:memory:/node\n", "node/", "0", true},
	} {
		root := fstest.MapFS{
			"proc/swaps":       {Data: []byte(test.swaps)},
			"proc/self/cgroup": {Data: []byte(test.cgroup)},
			"sys/fs/cgroup/" + test.limitDir + "memory.swap.max": {Data: []byte(test.limit + "\n")},
		}
		if got := CanBeSwapped(root); got != test.want {
			t.Errorf("%s: got %v, want %v", name, got, test.want)
		}
	}
}
