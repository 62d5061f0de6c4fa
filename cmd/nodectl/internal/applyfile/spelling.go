package applyfile

import "strings"

// checkCaseConflicts refuses a key or rule whose name differs only in case from another of the file, or from a key that
// was read from the cluster. The cluster refuses those too, but in the middle of a plan.
func (f *File) checkCaseConflicts(cluster *Cluster) (err error) {
	spellings := map[string]string{}
	for _, key := range cluster.Keys {
		spellings[strings.ToLower(key.Name)] = key.Name
	}
	add := func(at Place, name string) {
		if other, ok := spellings[strings.ToLower(name)]; ok && other != name && err == nil {
			err = at.Errorf("differs only in case from %s: use one spelling", other)
		}
		spellings[strings.ToLower(name)] = name
	}
	for _, key := range f.Keys {
		add(key.Place, key.Name)
	}
	for _, rule := range f.Rules {
		if rule.Approvals > 0 {
			add(rule.Place, rule.Key)
		}
	}
	return err
}
