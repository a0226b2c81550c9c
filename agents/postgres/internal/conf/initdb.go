package conf

import (
	"cmp"
	"errors"
	"fmt"
	"math/bits"
	"regexp"
)

// Initdb are the options with which a shard's database is created. Checksums are always on.
type Initdb struct {
	Encoding       string `json:"encoding,omitempty" jsonschema:"The default is UTF8."`
	Locale         string `json:"locale,omitempty" jsonschema:"It must exist on every machine. The default is C.UTF-8."`
	LocaleProvider string `json:"locale_provider,omitempty" jsonschema:"libc, icu, or from PostgreSQL 17 on builtin."`
	ICULocale      string `json:"icu_locale,omitempty" jsonschema:"The locale of the provider icu, such as en-US."`
	WALSegmentSize int    `json:"wal_segment_size,omitempty" jsonschema:"In MiB: a power of two up to 1024."`
}

// initdbValue admits no slash, with which a locale would be a path.
var initdbValue = regexp.MustCompile(`^[\w.@=;-]{0,100}$`)

// SegmentMiB returns the size of a WAL segment.
func (i Initdb) SegmentMiB() int { return cmp.Or(i.WALSegmentSize, 16) }

// Args returns the options of the program initdb.
func (i Initdb) Args() []string {
	args := []string{"--data-checksums", "--auth=reject", "--encoding=" + cmp.Or(i.Encoding, "UTF8")}
	for _, option := range [][2]string{
		{"--locale=", i.Locale}, {"--locale-provider=", i.LocaleProvider}, {"--icu-locale=", i.ICULocale},
	} {
		if option[1] != "" {
			args = append(args, option[0]+option[1])
		}
	}
	return append(args, fmt.Sprint("--wal-segsize=", i.SegmentMiB()))
}

func (i Initdb) validate() error {
	for _, value := range []string{i.Encoding, i.Locale, i.LocaleProvider, i.ICULocale} {
		if !initdbValue.MatchString(value) {
			return errors.New("want plain names, such as UTF8 and en_US.UTF-8")
		}
	}
	if size := i.SegmentMiB(); size > 1024 || bits.OnesCount(uint(size)) != 1 || size < 0 {
		return errors.New("wal_segment_size must be a power of two from 1 to 1024")
	}
	return nil
}
