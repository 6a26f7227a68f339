package config

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// TrimLists makes every flag of cmd that takes a list with commas ignore white space around its items.
func TrimLists(cmd *cobra.Command) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Value.Type() == "stringSlice" {
			f.Value = list{f.Value, f.Value.(pflag.SliceValue)}
			f.DefValue = "" // otherwise the help shows []
		}
	})
}

type list struct {
	pflag.Value
	pflag.SliceValue
}

// Set also splits at line breaks, because pflag would drop every line but the first.
func (l list) Set(text string) error {
	if err := l.Value.Set(strings.NewReplacer("\r", ",", "\n", ",").Replace(text)); err != nil {
		return err
	}

	items := l.GetSlice()
	for i, item := range items {
		items[i] = strings.TrimSpace(item)
	}
	// A list of only blank items stays invalid, because to some commands an empty list means everything.
	if named := slices.DeleteFunc(slices.Clone(items), func(item string) bool { return item == "" }); len(named) > 0 {
		items = named
	}
	return l.Replace(items)
}
