package pgschema

import "slices"

// callers has the code that seems to call each function, by the function's unqualified name.
type callers map[string][]*code

func callersOf(active []*code) callers {
	byName := callers{}
	for _, c := range active {
		for _, name := range c.calls {
			byName[name] = append(byName[name], c)
		}
	}
	return byName
}

// tablesThatReach returns the tables whose triggers run one of the objects, directly or through calls.
func (byName callers) tablesThatReach(active []*code, objects []string) (tables []string) {
	isObject := map[string]bool{}
	for _, object := range objects {
		isObject[object] = true
	}
	reached := slices.DeleteFunc(slices.Clone(active), func(c *code) bool { return !isObject[c.object] })

	isFollowed := map[string]bool{}
	for i := 0; i < len(reached); i++ {
		c := reached[i]
		tables = append(tables, c.tables...)
		if !isFollowed[c.function] {
			isFollowed[c.function] = true
			reached = append(reached, byName[c.function]...)
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(tables)))
}
