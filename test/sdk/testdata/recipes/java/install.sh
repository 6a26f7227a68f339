mkdir -p src/test/java/shop
export SPRING_DATASOURCE_URL="jdbc:postgresql://$PGHOST:$PGPORT/shop?user=$PGUSER"
