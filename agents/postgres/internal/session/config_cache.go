package session

import (
	"context"
	"path/filepath"
	"time"

	"github.com/jackc/pgx/v5"
)

// Queries about the configuration
//
// The views pg_settings and pg_file_settings cost a millisecond each, and the agents would read them ten times a second
// on a server whose configuration changes once a month. So each session keeps the results until the server reloads, or
// one of the files or their directories changes. That misses an included file that had no setting, and a value that
// becomes invalid because of something else. configMaxAge limits for how long.

const configCacheKey = "cairn.config"

// configCache belongs to one session.
type configCache struct {
	files     []string
	version   string // of the files; "" if they have changed so recently that another change could go unnoticed
	createdAt time.Time
	checkedAt time.Time
	results   map[string]any // by query
}

// QueryConfig is like QueryAll, for a query whose result depends only on the server's configuration. The caller must
// not change the result.
func QueryConfig[T any](ctx context.Context, conn *pgx.Conn, sql string) ([]T, error) {
	cache, err := currentConfig(ctx, conn)
	if err != nil {
		return nil, err
	}
	if rows, ok := cache.results[sql].([]T); ok {
		return rows, nil
	}
	rows, err := QueryAll[T](ctx, conn, sql)
	if err == nil && cache.version != "" {
		cache.results[sql] = rows
	}
	return rows, err
}

// ForgetConfig makes the next calls of QueryConfig ask the server. Call it before a decision that is hard to undo.
func ForgetConfig(conn *pgx.Conn) { delete(conn.PgConn().CustomData(), configCacheKey) }

// currentConfig returns the cache of a session, and replaces it first if it is outdated.
func currentConfig(ctx context.Context, conn *pgx.Conn) (*configCache, error) {
	cache, _ := conn.PgConn().CustomData()[configCacheKey].(*configCache)
	switch {
	case cache == nil: // most sessions end after a few queries
		cache = &configCache{checkedAt: time.Now()}
		conn.PgConn().CustomData()[configCacheKey] = cache
		return cache, nil
	case time.Since(cache.checkedAt) < configCheckInterval:
		return cache, nil
	case cache.version != "" && time.Since(cache.createdAt) < configMaxAge &&
		queryConfigVersion(ctx, conn, cache.files) == cache.version:
		cache.checkedAt = time.Now()
		return cache, nil
	}
	*cache = configCache{results: map[string]any{}, createdAt: time.Now(), checkedAt: time.Now()}
	// This query also makes the session compute pending_restart for the present files.
	err := conn.QueryRow(ctx, `
		select array_agg(path) from (
			select sourcefile from pg_file_settings where sourcefile is not null
			union select current_setting('config_file')
			union select current_setting('data_directory') || '/postgresql.auto.conf') files(path)`).Scan(&cache.files)
	if err == nil {
		cache.version = queryConfigVersion(ctx, conn, cache.files)
	}
	return cache, err
}

// queryConfigVersion returns a text that changes with the files, or "" if that cannot be promised. The server reports
// the times of files in whole seconds.
func queryConfigVersion(ctx context.Context, conn *pgx.Conn, files []string) (version string) {
	var dirs []string
	for _, file := range files {
		dirs = append(dirs, filepath.Dir(file))
	}
	_ = conn.QueryRow(ctx, `
		select case when max(greatest(f.change, d.modification)) > now() - interval '2s' then ''
		            else concat(pg_conf_load_time(), array_agg(concat(f.size, f.change, d.modification))) end
		from unnest($1::text[], $2::text[]) p(file, dir), pg_stat_file(file, true) f, pg_stat_file(dir, true) d`,
		files, dirs).Scan(&version) // after an error, such as a missing permission, nothing is kept
	return version
}
