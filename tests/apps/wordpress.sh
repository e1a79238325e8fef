#!/bin/sh
# A backend of databases.sh: Debian's WordPress, with its MariaDB on port 3306 and /run/mysqld/mysqld.sock.
set -eu
if [ ! -d site ]; then
    mariadb-install-db --datadir="$PWD/database" --innodb-log-file-size=8M --skip-test-db \
        --auth-root-authentication-method=normal
    cp -rL /usr/share/wordpress site
    cp -rL /var/lib/wordpress/wp-content site/
    cat >site/wp-config.php <<'END'
<?php
define('DB_HOST', 'localhost');
define('DB_NAME', 'wordpress');
define('DB_USER', 'root');
define('DB_PASSWORD', '');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
$table_prefix = 'wp_';
require_once ABSPATH . 'wp-settings.php';
END
fi
mariadbd --datadir="$PWD/database" --innodb-log-file-size=8M &
until mariadb --user=root --execute='create database if not exists wordpress' 2>/dev/null; do
    kill -0 $!
    sleep 0.2
done
PHP_CLI_SERVER_WORKERS=2 php -d sendmail_path=true -S "$HOST:$PORT" -t site &
wait
