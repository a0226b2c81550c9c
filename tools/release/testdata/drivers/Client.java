// This program runs the statement in its second argument on the database in its first.
public class Client {
    public static void main(String[] args) throws Exception {
        var properties = new java.util.Properties();
        properties.setProperty("password", System.getenv("PGPASSWORD"));
        try (var connection = java.sql.DriverManager.getConnection(args[0], properties)) {
            connection.createStatement().execute(args[1]);
        }
    }
}
